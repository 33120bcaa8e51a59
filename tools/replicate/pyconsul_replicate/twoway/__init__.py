"""Two-way replication: the merge rules, the stored sync state and the transactions."""
