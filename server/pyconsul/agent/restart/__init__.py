"""A client agent's restart in place, which keeps its ports open and its process ID.

Loading the program takes seconds on a busy host, so an agent serves meanwhile. The
installed program starts as a child, the *bridge*, and takes over. The main process then
executes the installed program, and takes over from the bridge in the same way.
"""
