"""The gRPC streaming backend that pushes service changes to Consul's client agents."""
