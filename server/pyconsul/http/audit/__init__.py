"""The audit log, which records every HTTP request with its token and result."""
