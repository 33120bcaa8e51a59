"""Find the stored records that pyconsul accepts but Consul does not."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from pyconsul.state.tables.declared import AUTH_METHODS
from pyconsul.types.errors import CommandError

if TYPE_CHECKING:
    from pyconsul.state.store import StateStore


def unacceptable_records(state: StateStore, datacenter: str) -> Iterator[str]:
    """Yield the name of each such record, with the reason."""
    entries = state.entries_in_consul(datacenter)
    for row in state.config_entries().value:
        try:
            entries.check(row.record)
        except CommandError as error:
            yield f'{row.record.kind} "{row.record.name}": {error}'
    spellings: dict[str, str] = {}
    for method in state.table(AUTH_METHODS).all():
        other = spellings.setdefault(method.name.lower(), method.name)
        if other != method.name:
            yield f'auth method "{method.name}": it differs from "{other}" only by case'
