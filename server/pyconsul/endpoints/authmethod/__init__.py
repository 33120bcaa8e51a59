"""Auth methods: validate a JWT or Kubernetes bearer token for a login."""
