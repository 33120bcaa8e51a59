"""The versioned rules that define the effect of each Raft command.

An existing version never changes, so that replaying an old log gives the same state.
"""
