"""Two-way replication: merge rules, ledger, transactions."""
