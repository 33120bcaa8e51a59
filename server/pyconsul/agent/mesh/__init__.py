"""The agent's service mesh support: leaf certificates, intentions and proxy config."""
