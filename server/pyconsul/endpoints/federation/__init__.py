"""Other datacenters: network areas, replication, federation states."""
