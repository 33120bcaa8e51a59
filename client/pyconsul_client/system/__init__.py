"""The host: files, terminals, interfaces, listening sockets."""
