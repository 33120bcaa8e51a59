"""Deliver rendered output to files, atomic directories and environment variables."""
