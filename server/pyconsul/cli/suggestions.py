"""What ``pyconsul`` tells a user who types a command or flag that does not exist."""

SUGGESTIONS = {
    "kv del": "kv delete",
    "kv list": "kv get -keys",
    "kv ls": "kv get -keys",
    "kv rm": "kv delete",
    "kv set": "kv put",
    "kv write": "kv put",
    "catalog service": "health",
    "list": "members",
    "nodes": "members",
    "run": "agent",
    "services list": "health",
    "services ls": "health",
    "start": "agent",
    "status": "members",
    "stop": "leave",
}
"""Commands that users often guess, mapped to the real command to suggest."""

UNSUPPORTED = {
    "resource": "the experimental resource API",
}
"""Consul commands that pyconsul lacks, mapped to the feature and its alternative."""

UNSUPPORTED_FLAGS = {
    "consumer-partitions": "admin partitions",
    "namespace": "namespaces",
    "partition": "admin partitions",
}
"""Consul's flags for Enterprise features, mapped to the feature."""
