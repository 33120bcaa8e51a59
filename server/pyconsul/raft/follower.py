"""A follower's handling of the leader's appends, heartbeats and snapshots."""

from __future__ import annotations

from pyconsul.raft.codec import decode_configuration
from pyconsul.raft.messages import (
    CONFIGURATION,
    AppendRequest,
    AppendResponse,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
    SnapshotRequest,
)
from pyconsul.raft.node import Node


def follow(node: Node, message: Message) -> None:
    """Accept the message's sender as the leader and reset the election timer."""
    node.become_follower(message.term, message.sender)
    node.last_leader_contact = node.now
    node.reset_election_timer()


def reject(node: Node, message: Message) -> None:
    """Reject a stale leader's request with a response that carries the current term."""
    prev = message.prev_index if isinstance(message, AppendRequest) else 0
    _respond(node, message, False, prev, node.log.last_index)


def _respond(
    node: Node, message: Message, success: bool, index: int, hint: int, commit: int = 0
) -> None:
    node.after_persist.append(
        AppendResponse(
            sender=node.id,
            target=message.sender,
            term=node.term,
            tag=message.tag,
            success=success,
            index=index,
            hint_index=hint,
            commit=commit,
            epoch=message.epoch if isinstance(message, AppendRequest) else 0,
        )
    )


def on_append(node: Node, message: AppendRequest) -> None:
    """Handle a leader's AppendEntries request on a follower.

    The entries are appended only if the follower's log matches the leader's log at the
    request's ``prev_index``.
    """
    node.freshness.on_leader_commit(message.term, message.commit, node.now)
    log = node.log
    entries = message.entries
    last_new = message.prev_index + len(entries)
    if message.prev_index < log.committed:
        # Committed entries are identical in every leader's log.
        entries = entries[log.committed - message.prev_index :]
    elif log.term(message.prev_index) != message.prev_term:
        hint_index, _ = log.last_at_most(
            min(message.prev_index, log.last_index), message.prev_term
        )
        _respond(node, message, False, message.prev_index, hint_index)
        return
    fresh = entries[log.conflict(entries) :]
    if fresh:
        if fresh[0].index <= log.last_index:
            node.truncate_from(fresh[0].index)
        log.append(fresh)
        for entry in fresh:
            if entry.type == CONFIGURATION:
                node.adopt(entry.index, decode_configuration(entry.data))
    commit = min(message.commit, last_new)
    log.committed = max(log.committed, commit)
    _respond(node, message, True, last_new, log.last_index, commit)


def on_heartbeat(node: Node, message: HeartbeatRequest) -> None:
    """Respond to a leader's heartbeat.

    The response waits until the current term is on disk, but does not wait for log
    entries to be written.
    """
    node.freshness.on_leader_commit(message.term, message.commit or None, node.now)
    response = HeartbeatResponse(
        sender=node.id,
        target=message.sender,
        term=node.term,
        tag=message.tag,
        round=message.round,
    )
    durable = node.durable_term == node.term
    (node.messages if durable else node.after_persist).append(response)


def on_snapshot(node: Node, message: SnapshotRequest) -> None:
    """Handle a leader's request to install a snapshot.

    The snapshot is not installed if the log already contains the snapshot's last entry.
    """
    meta = message.meta
    node.freshness.on_leader_commit(message.term, meta.index, node.now)
    log = node.log
    if meta.index > log.committed:
        if log.term(meta.index) == meta.term:
            log.committed = meta.index
        else:
            node.replace_log(meta)
            node.install = message
            node.installing = True
    _respond(node, message, True, meta.index, log.last_index)
