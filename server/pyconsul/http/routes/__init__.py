"""The HTTP API's handlers, with one module per resource. ``all.py`` registers them."""
