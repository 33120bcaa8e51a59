"""The agent's local services and checks, and their synchronization to the catalog."""
