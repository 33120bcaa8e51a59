"""The differences between Linux, macOS and Windows, behind one interface.

Only this package checks ``sys.platform`` or imports a module that one system lacks.
Other code calls its functions, or reads a flag that names a capability. A module whose
name starts with ``windows_`` is imported only on Windows, and only when it is needed.
"""
