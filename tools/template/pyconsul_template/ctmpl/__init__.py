"""An implementation of Go's text/template language for ``.ctmpl`` templates.

A template is parsed into a syntax tree and compiled to Python functions. The package
also provides Go's value semantics and consul-template's template functions.
"""
