"""The ``watch``, ``lock`` and ``exec`` commands of ``pyconsul``."""
