"""Servers of other versions, as gossip describes them."""

from __future__ import annotations

from pyconsul.serf.consul import ServerTags, lan_tags
from pyconsul.serf.member import Member, Status


def server(name, version, status=Status.ALIVE, *, current=False):
    tags = lan_tags(ServerTags(datacenter="dc1", node_id="", version=version, port=1))
    if not current:
        del tags["ft_nf"]
    return Member(name=name, host="127.0.0.1", port=1, tags=tags, status=status)


CONSUL = {"build": "1.22.0:a", "ft_si": "1"}
EARLIER = {"build": "1.22.0:", "ft_si": "1", "ft_nf": "1"}
