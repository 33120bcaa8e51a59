"""Go templates (``.ctmpl``), parsed with text/template's grammar and run as Python.

``lexer`` and ``parser`` build a syntax tree, and ``compiler`` turns it into Python
functions. ``functions`` defines the template functions, ``values`` implements Go's
value semantics, and ``template`` binds a program to a data source.
"""
