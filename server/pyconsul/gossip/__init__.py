"""A sans-IO implementation of memberlist: membership and failure detection by
gossip.
"""
