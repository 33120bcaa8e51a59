"""Combine configuration files, the environment and flags into validated settings."""
