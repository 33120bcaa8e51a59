"""The ACL endpoints: tokens, policies, roles, auth methods and logins."""
