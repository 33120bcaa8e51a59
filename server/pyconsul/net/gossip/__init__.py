"""Sockets, timers and files that drive `pyconsul.gossip` and `pyconsul.serf`."""
