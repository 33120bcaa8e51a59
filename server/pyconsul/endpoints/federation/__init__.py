"""Multi-datacenter support: network areas, replication and federation states."""
