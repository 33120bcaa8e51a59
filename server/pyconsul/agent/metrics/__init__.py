"""Agent metrics: the registry, collectors, sinks and exposition formats."""
