"""The stored records of rollouts, and the operations of the CLI, UI and ``doctor``.

The server imports this package, so it uses nothing else of the toolkit.
"""
