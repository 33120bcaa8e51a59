"""The agent process: its local services, health checks, cluster role and lifecycle."""
