"""A dictionary model of the KV store with sessions and history.

It follows the manual and shares no code with the server.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace


@dataclass(frozen=True)
class Entry:
    value: str
    flags: int = 0
    ttl: str = ""
    session: str = ""


@dataclass(frozen=True)
class Op:
    """A KV operation. For a check-and-set, ``is_current`` says if its index matches."""

    verb: str
    key: str
    entry: Entry = Entry("")
    is_current: bool = True


Keys = dict[str, Entry]


@dataclass
class Model:
    keys: Keys = field(default_factory=dict)
    sessions: dict[str, str] = field(default_factory=dict)
    """The behavior of each live session."""
    points: dict[int, Keys] = field(default_factory=dict)
    """The keys at earlier Raft indexes."""

    def copy(self) -> Model:
        return Model(dict(self.keys), dict(self.sessions), dict(self.points))

    def after(self, *ops: Op) -> Model | None:
        """Return the state after a transaction, or ``None`` if it fails."""
        new = self.copy()
        return new if all(new._apply(op) for op in ops) else None

    def _apply(self, op: Op) -> bool:
        keys, session = self.keys, op.entry.session
        holder = keys[op.key].session if op.key in keys else ""
        match op.verb:
            case "set" | "cas" if op.is_current:
                keys[op.key] = replace(op.entry, session=holder)
            case "lock" if session in self.sessions and holder in ("", session):
                keys[op.key] = op.entry
            case "unlock" if holder == session:
                keys[op.key] = replace(op.entry, session="")
            case "delete" | "delete-cas" if op.is_current or op.key not in keys:
                keys.pop(op.key, None)
            case "delete-tree":
                self.keys = {k: e for k, e in keys.items() if not k.startswith(op.key)}
            case "check-not-exists":
                return op.key not in keys
            case "check-session":
                return holder == session
            case _:
                return False
        return True

    def without_session(self, session: str) -> Model:
        """Return the state after a session has ended."""
        new = self.copy()
        behavior = new.sessions.pop(session, "")
        for key, entry in self.keys.items():
            if entry.session == session and behavior == "delete":
                del new.keys[key]
            elif entry.session == session:
                new.keys[key] = replace(entry, session="")
        return new

    def changed_since(self, index: int, prefix: str) -> set[str]:
        """Return the keys whose value, flags or TTL differ from those at a point."""
        old, new = (
            {key: replace(entry, session="") for key, entry in keys.items()}
            for keys in (self.points[index], self.keys)
        )
        return {
            k for k in old | new if k.startswith(prefix) and old.get(k) != new.get(k)
        }

    def rolled_back(self, index: int, prefix: str, force: bool = False) -> Model:
        """Return the state after a rollback, which needs ``force`` for held keys."""
        new, old = self.copy(), self.points[index]
        for key in self.changed_since(index, prefix):
            holder = self.keys[key].session if key in self.keys else ""
            is_held = holder if key in self.keys else self._last_holder(index, key)
            if force or not is_held:
                new.keys.pop(key, None)
                if key in old:
                    new.keys[key] = replace(old[key], session=holder)
        return new

    def _last_holder(self, index: int, key: str) -> str:
        """Return the session that held a point's value when it was replaced."""
        last = self.points[index][key]
        for later in sorted(point for point in self.points if point > index):
            entry = self.points[later].get(key)
            if entry is None or replace(entry, session=last.session) != last:
                break
            last = entry
        return last.session


def contents(keys: Keys) -> dict[str, tuple[str, int]]:
    """Return what the history records of each key."""
    return {key: (entry.value, entry.flags) for key, entry in keys.items()}
