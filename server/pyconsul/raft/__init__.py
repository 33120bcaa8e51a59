"""The Raft consensus algorithm, implemented without I/O.

It takes messages and the current time as input. Its output is batches of work for the
caller, such as entries to persist and messages to send.
"""
