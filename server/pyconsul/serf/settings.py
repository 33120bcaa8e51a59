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
    """Serf settings, with times in seconds and sizes in bytes.

    The defaults match the defaults of HashiCorp's Serf library.
    """

    reap_interval_s: float = 15.0
    """Time between removals of expired members. A longer time lists them longer."""
    reconnect_interval_s: float = 30.0
    """Time between attempts to reach a failed member. A longer time delays a rejoin."""
    server_reconnect_interval_s: float = 0.0
    """How often a client agent tries a failed server while no server is alive."""
    reconnect_timeout_s: float = 24 * HOUR_S
    """How long a failed member is kept, unless its ``rc_tm`` tag overrides this."""
    tombstone_timeout_s: float = 24 * HOUR_S
    """How long a member that left is kept."""
    leave_propagate_delay_s: float = 1.0
    """How long a leaving node keeps gossiping. A longer time delays its exit."""
    broadcast_timeout_s: float = 5.0
    """The timeout for broadcasting an intent or this node's leave message."""
    recent_intent_timeout_s: float = 300.0
    """How long an intent about an unknown member is kept."""
    event_buffer_slots: int = 512
    """Lamport times whose events are remembered. More accept older events."""
    query_buffer_slots: int = 512
    """Lamport times whose queries are remembered. More accept older queries."""
    user_event_bytes_max: int = 512
    """The maximum size of a user event in bytes; it can be set to at most 9216.

    The limit applies both to the name plus payload and to the encoded message.
    """
    query_bytes_max: int = 1024
    """The maximum size of an encoded query. A larger one might not fit in a packet."""
    query_response_bytes_max: int = 1024
    """The maximum size of a query response. A larger one might be fragmented."""
    query_timeout_mult: int = 16
    """Scales a query's default timeout. A larger value waits longer for responses."""
    queue_check_interval_s: float = 30.0
    """Time between trims of the broadcast queues. A longer time lets them grow more."""
    queue_depth_max: int = 4096
    """Messages that a broadcast queue keeps. More use memory, but fewer are dropped."""
    queue_depth_min: int = 0
    """The lower bound of a broadcast queue limit that scales with the pool size.

    If positive, each queue is limited to this many messages or twice the member count,
    whichever is larger. If 0, ``queue_depth_max`` applies.
    """
    clock_line_interval_s: float = 0.5
    """The minimum time between writes of the membership Lamport clock to the
    snapshot.
    """
    rejoin_after_leave: bool = False
    """Whether to rejoin the Serf snapshot's members even after a graceful leave."""
    coordinates: bool = True
    """Whether acks carry network coordinates, from which members estimate RTTs."""
    round_trips: bool = False
    """Whether to record the recent RTTs to each member."""


CONSUL: Final = Settings(
    reconnect_timeout_s=72 * HOUR_S,
    leave_propagate_delay_s=3.0,
    queue_depth_min=4096,
)
"""The settings that Consul 1.10 uses for both its LAN and WAN pools."""
