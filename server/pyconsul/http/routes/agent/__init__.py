"""Handlers for ``/v1/agent`` and ``/v1/event``, which the local agent serves."""
