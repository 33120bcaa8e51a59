"""Raft elections: campaigns, pre-votes, votes and leadership transfer."""

from __future__ import annotations

from pyconsul.raft.codec import encode_configuration
from pyconsul.raft.messages import (
    CONFIGURATION,
    Configuration,
    TimeoutNow,
    TimeoutNowResponse,
    VoteRequest,
    VoteResponse,
)
from pyconsul.raft.node import Node, Role
from pyconsul.raft.quorum import tally
from pyconsul.raft.replication import Leadership


def campaign(node: Node, *, pre: bool, transfer: bool = False) -> None:
    """Start a Raft election for the next term.

    If ``pre`` is true, only run a pre-vote, which asks whether the voters would grant
    their votes and does not change the term. ``transfer`` marks an election that a
    leadership transfer requested.
    """
    node.reset_election_timer()
    node.leader_id = ""
    node.votes = {}
    if pre or node.role is not Role.PRE_CANDIDATE:
        node.elections += 1
    if pre:
        node.role = Role.PRE_CANDIDATE
        term = node.term + 1
    else:
        node.role = Role.CANDIDATE
        node.term += 1
        node.vote = node.id
        term = node.term
        if transfer:
            node.transfer_term = term
    for voter in sorted(node.configuration.voters() - {node.id}):
        # Send the requests only after this server's own vote is durable. Otherwise, a
        # crash could let it become leader twice in the same term.
        node.after_persist.append(
            VoteRequest(
                sender=node.id,
                target=voter,
                term=term,
                last_index=node.log.last_index,
                last_term=node.log.last_term,
                pre=pre,
                transfer=transfer,
            )
        )
    if pre:
        count_vote(node, node.id, granted=True)


def count_vote(node: Node, voter: str, *, granted: bool) -> None:
    """Record a vote, and change role if the election is now won or lost."""
    node.votes.setdefault(voter, granted)
    verdict = tally(node.configuration.voters(), node.votes)
    if verdict == "lost":
        node.become_follower(node.term, "")
    elif verdict == "won" and node.role is Role.PRE_CANDIDATE:
        campaign(node, pre=False)
    elif verdict == "won" and node.role is Role.CANDIDATE:
        _become_leader(node)


def _become_leader(node: Node) -> None:
    node.role = Role.LEADER
    node.leader_id = node.id
    lead = Leadership(node.id, node.term, node.log, node.settings, node.now)
    lead.adopt(node.configuration, node.now)
    node.leadership = lead
    if (members := node.configuration) is node.recovered:
        index = node.propose(encode_configuration(members), CONFIGURATION)
        node.adopt(index, Configuration(servers=members.servers))
    for type in node.settings.first_entries:
        node.propose(b"", type)
    node.messages.extend(lead.begin_round(node.now))


def has_live_leader(node: Node) -> bool:
    """Return whether this server assumes that the cluster has a working leader.

    This is true if the server is the leader, or if it has heard from the leader within
    the election timeout. It is also true for one lease timeout after a restart, because
    the server might have confirmed a leader's lease before it stopped. The server
    rejects vote requests while the result is true, unless they come from that leader or
    from a leadership transfer.
    """
    if node.role is Role.LEADER or node.now < node.promised_until:
        return True
    contact = node.last_leader_contact
    return (
        node.leader_id != ""
        and contact is not None
        and node.now - contact < node.settings.election_timeout
    )


def on_vote_request(node: Node, message: VoteRequest) -> None:
    """Grant at most one vote per term, to a candidate whose log is up to date."""
    if message.transfer:
        node.transfer_term = message.term
    log = node.log
    free = node.vote in ("", message.sender) and node.leader_id == ""
    may_vote = free or (message.pre and message.term > node.term)
    up_to_date = (message.last_term, message.last_index) >= (
        log.last_term,
        log.last_index,
    )
    granted = may_vote and up_to_date
    if granted and not message.pre:
        node.vote = message.sender
        node.reset_election_timer()
    respond_to_vote(node, message, granted=granted)


def respond_to_vote(node: Node, message: VoteRequest, *, granted: bool) -> None:
    """Queue a vote response, to be sent once the current term and vote are on disk."""
    node.after_persist.append(
        VoteResponse(
            sender=node.id,
            target=message.sender,
            term=message.term if granted else node.term,
            tag=message.tag,
            granted=granted,
            pre=message.pre,
        )
    )


def on_vote_response(node: Node, message: VoteResponse) -> None:
    """Count a vote or pre-vote response if it belongs to the current campaign."""
    if message.pre and node.role is Role.PRE_CANDIDATE:
        if not message.granted or message.term == node.term + 1:
            count_vote(node, message.sender, granted=message.granted)
    elif not message.pre and node.role is Role.CANDIDATE and message.term == node.term:
        count_vote(node, message.sender, granted=message.granted)


def on_timeout_now(node: Node, message: TimeoutNow) -> None:
    """Start an election immediately, as requested by a leadership transfer."""
    # This message has no term on the wire, so check that the leader sent it.
    trusted = not message.sender or node.leader_id in ("", message.sender)
    accepted = not node.is_departing
    if accepted and trusted and node.is_voter() and node.role is not Role.LEADER:
        campaign(node, pre=False, transfer=True)
    node.messages.append(
        TimeoutNowResponse(
            sender=node.id,
            target=message.sender,
            term=node.term,
            tag=message.tag,
            accepted=accepted,
        )
    )
