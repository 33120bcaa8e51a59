"""Template data: queries to Consul, and tracking of the queries that a render used."""
