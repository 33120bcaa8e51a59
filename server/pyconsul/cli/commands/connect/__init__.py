"""The ``pyconsul connect`` (service mesh) commands."""
