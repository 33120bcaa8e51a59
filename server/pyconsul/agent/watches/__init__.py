"""Watches that are defined in the agent configuration."""
