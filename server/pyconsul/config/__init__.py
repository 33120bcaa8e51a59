"""Agent configuration: merges flags and files into one frozen ``AgentConfig``."""
