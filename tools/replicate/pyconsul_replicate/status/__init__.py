"""The status server of a replicator, and the command that reads it."""
