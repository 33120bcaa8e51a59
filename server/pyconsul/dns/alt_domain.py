"""Rewrite a response for a query that used the alternative domain."""

from __future__ import annotations

import msgspec

from pyconsul.dns import codec
from pyconsul.dns.codec import Answer, Record, SoaData, SrvData
from pyconsul.dns.names import strip_domain


def move_to_domain(answer: Answer, domain: str, queried: str) -> None:
    """Move the names that the agent generated from ``domain`` to ``queried``.

    Resolvers reject SOA and NS records of a different zone, and a client might be able
    to resolve only the queried domain. Other host names stay as they were registered.
    """

    def moved(name: str) -> str:
        prefix = strip_domain(name, domain)
        if prefix is None or (
            len(queried) > len(domain) and strip_domain(name, queried) is not None
        ):
            return name
        is_host = prefix.split(".")[-2:-1] in (["node"], ["addr"])
        if not is_host and prefix not in ("", "ns", "hostmaster"):
            return name
        new_name = name.removesuffix(domain) + queried
        return new_name if codec.is_encodable(new_name) else name

    def rewritten(record: Record) -> Record:
        data = record.data
        if isinstance(data, SrvData):
            data = SrvData(data.priority, data.weight, data.port, moved(data.target))
        elif isinstance(data, SoaData):
            data = msgspec.structs.replace(
                data, primary=moved(data.primary), mailbox=moved(data.mailbox)
            )
        elif isinstance(data, str) and record.type in (codec.NS, codec.CNAME):
            data = moved(data)
        return Record(record.name and moved(record.name), record.type, record.ttl, data)

    answer.answers = [*map(rewritten, answer.answers)]
    answer.authority = [*map(rewritten, answer.authority)]
    answer.additional = [*map(rewritten, answer.additional)]
