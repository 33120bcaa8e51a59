"""The commands of ``pyconsul``, laid out as they are typed."""
