"""ACL rules, token resolution and the authorizer that all endpoints use."""
