"""Health check runners, with one module per check type.

``runner.py`` schedules checks, and ``status.py`` applies the status thresholds.
"""
