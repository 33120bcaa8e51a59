"""The frozen, versioned rules that define the effect of each Raft command."""
