"""``pyconsul rollout``: show and control the rollouts of the tools."""
