"""Simulated and real hosts that take part in rollouts."""
