"""The I/O layer for `pyconsul.raft`: transport, persistence and proposals."""
