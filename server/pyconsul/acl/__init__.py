"""ACL rule parsing, token resolution and permission checks."""
