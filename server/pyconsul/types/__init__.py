"""The data types that all other server packages share.

They include stored records, RPC requests and replies, durations and errors.
"""
