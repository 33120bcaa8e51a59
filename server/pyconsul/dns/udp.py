"""UDP replies that are sent from the address that the query was sent to.

Clients drop replies from any other address. On a socket bound to ``0.0.0.0`` or ``::``,
the kernel picks the source address by route, which is often wrong on a multihomed host.
Packet info (``ip(7)``, RFC 3542) supplies the right address.
"""

from __future__ import annotations

from pyconsul_support.platform.sockets import Receive, ReplyAddress, Send
from pyconsul_support.platform.sockets import udp_exchange as exchange
from pyconsul_support.system.listen import peer_address

__all__ = ["Receive", "ReplyAddress", "Send", "client", "exchange"]


def client(where: ReplyAddress) -> str:
    """Return the IP address of the client that sent a UDP query.

    ``where`` is the reply address that was recorded when the query was received.
    """
    return peer_address(where if isinstance(where[0], str) else where[0])
