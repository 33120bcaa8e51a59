"""envconsul: run a command with environment variables from Consul."""
