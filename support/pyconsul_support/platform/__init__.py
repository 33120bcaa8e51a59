"""The differences between Linux, macOS and Windows, behind one interface.

Only this package checks ``sys.platform`` or imports a module that one system lacks.
Other code calls its functions, or reads a flag that names a capability. A module whose
name starts with ``windows_`` is imported only on Windows, and only when it is needed.

Among POSIX systems, the code tests for the function, constant or file that it needs. It
names a system only for a kernel's numbers and layouts, or for the type checker.
"""
