"""The lowest layer: records, request and reply messages, durations and errors."""
