"""Sans-IO memberlist: membership and failure detection by gossip."""
