"""The xDS gRPC server that configures Envoy proxies.

When the first Envoy connects, the server starts a separate thread. That thread builds
the configurations and serves the Envoys, so thousands of proxies do not stall the
agent.

A configuration is built from *inputs*, such as CA roots, intentions and service
instances. The inputs are watched on the agent's event loop.
"""
