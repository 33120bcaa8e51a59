"""The stored records of rollouts, and the operations of the CLI, UI and ``doctor``.

This package is internal. The protocol that each host runs is in the tools.
"""
