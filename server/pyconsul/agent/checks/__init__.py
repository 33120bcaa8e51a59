"""Execution of health checks, with one module per check type."""
