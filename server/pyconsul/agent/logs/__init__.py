"""Log formats and log destinations of the agent."""
