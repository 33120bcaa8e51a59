"""Serf's settings, with the presets of the Serf library and of Consul."""

from __future__ import annotations

from typing import Final

import msgspec

HOUR_S: Final = 3600.0
USER_EVENT_BYTES_MAX: Final = 9216
"""The upper bound for the ``user_event_bytes_max`` setting."""
META_BYTES_MAX: Final = 512
"""memberlist's limit on the encoded tags."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Serf settings in seconds and bytes; the defaults match the Serf library's."""

    reap_interval_s: float = 15.0
    reconnect_interval_s: float = 30.0
    reconnect_timeout_s: float = 24 * HOUR_S
    """How long a failed member is kept, unless its ``rc_tm`` tag overrides this."""
    tombstone_timeout_s: float = 24 * HOUR_S
    """How long a member that left is kept."""
    leave_propagate_delay_s: float = 1.0
    broadcast_timeout_s: float = 5.0
    """The timeout for broadcasting an intent or this node's leave message."""
    recent_intent_timeout_s: float = 300.0
    """How long an intent about an unknown member is kept."""
    event_buffer_slots: int = 512
    query_buffer_slots: int = 512
    user_event_bytes_max: int = 512
    """The limit for an event's name plus payload, also encoded; at most 9216."""
    query_bytes_max: int = 1024
    query_response_bytes_max: int = 1024
    query_timeout_mult: int = 16
    queue_check_interval_s: float = 30.0
    queue_depth_max: int = 4096
    queue_depth_min: int = 0
    """If positive, a queue's limit is the larger of this and twice the member count."""
    clock_line_interval_s: float = 0.5
    """The minimum time between writes of the member clock to the snapshot."""
    rejoin_after_leave: bool = False
    """Whether a snapshot that ends in ``leave`` is still used."""
    coordinates: bool = True
    round_trips: bool = False
    """Whether to record the recent RTTs to each member."""
    resolve_conflicts: bool = True
    """Whether to vote on conflicts over this node's name, and stop on a loss."""


SERF: Final = Settings()
"""The default settings of the Serf library."""

CONSUL: Final = Settings(
    reconnect_timeout_s=72 * HOUR_S,
    leave_propagate_delay_s=3.0,
    queue_depth_min=4096,
    resolve_conflicts=False,
)
"""The settings that Consul 1.10 uses for both its LAN and WAN pools."""
