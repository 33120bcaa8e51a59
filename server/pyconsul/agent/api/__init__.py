"""The agent operations behind the ``/v1/agent`` and ``/v1/event`` HTTP endpoints."""
