"""The state store: tables, change notifications, Raft commands and snapshots."""
