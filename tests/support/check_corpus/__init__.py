"""Odd but real targets of health checks, which run in their own network namespace."""
