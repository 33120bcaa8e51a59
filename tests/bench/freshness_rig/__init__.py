"""The agents, readers and faults of the freshness benchmark."""
