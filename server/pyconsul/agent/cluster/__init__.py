"""Cluster membership: gossip pools and the server and client roles of an agent."""
