"""A client agent's live copies of service health, which subscriptions keep current."""
