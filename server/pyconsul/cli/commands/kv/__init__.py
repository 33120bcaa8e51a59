"""The ``pyconsul kv`` commands."""
