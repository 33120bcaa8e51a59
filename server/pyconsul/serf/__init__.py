"""A sans-IO implementation of Serf: members, events and queries over ``gossip``."""
