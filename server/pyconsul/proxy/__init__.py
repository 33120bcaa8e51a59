"""The built-in mesh proxy, which adds mTLS to services that do not support it.

``config`` parses the settings, ``listeners`` accepts connections, ``tunnel`` relays the
bytes of one connection, and ``runner`` ties them together.
"""
