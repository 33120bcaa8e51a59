"""Propose a least-privilege policy for a token, and test it against past requests."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.rules import Rule
from pyconsul.advice.generalize import Existing, Proposal, generalize
from pyconsul.advice.policy import (
    as_recorded_use,
    build_rules,
    failing_uses,
    parse_rendered,
    render,
)
from pyconsul.advice.uses import Kind, Subject, Use, format_day
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.types.advice import (
    DEFAULT_WINDOW_DAYS,
    Advice,
    AdviceRequest,
    AdviceSummary,
    Evidence,
    RecordedUse,
    ServerCoverage,
)
from pyconsul.types.errors import ConsulError, NotFoundError

_Uses = list[tuple[Kind, str, Use]]
_ONE_SERVER = ServerCoverage(asked=1, answered=1)


class Advisor(msgspec.Struct, frozen=True, kw_only=True):
    """Answers one request for least-privilege advice about ACL tokens.

    The advice is based on the permissions that a token has used and on the resources
    that exist in the cluster.
    """

    request: AdviceRequest
    today: int
    existing: Existing
    datacenter: str = ""
    servers: ServerCoverage = _ONE_SERVER

    def summarize(
        self, subject: Subject, current: Authorizer | None
    ) -> SlicedWork[AdviceSummary]:
        """Return one token's row in the overview of all tokens with recorded requests.

        ``subject`` holds the permissions that the token has used. ``current`` is its
        authorizer, or ``None`` if the token is unknown.
        """
        allowed, refused = self._uses(subject)
        rules, _ = yield from self._rules(allowed, current)
        return AdviceSummary(
            accessor_id=subject.id,
            description=subject.description,
            node=subject.id.partition("@")[2] if not subject.accessor else "",
            days=self._days(allowed + refused).bit_count(),
            uses=sum(use.count for _, _, use in allowed),
            refused=sum(use.count for _, _, use in refused),
            rules=len(rules),
            once=sum("once" in rule.marks for rule in rules),
            wide=sum("wide" in rule.marks for rule in rules),
            last_seen=_last_seen(subject),
        )

    def advise(
        self, subject: Subject, current: Authorizer | None
    ) -> SlicedWork[Advice]:
        """Propose a policy for a token, and test it against the token's recorded
        requests.

        ``subject`` holds the permissions that the token has used. ``current`` is its
        authorizer, or ``None`` if the token is unknown. Raises ``NotFoundError`` if
        nothing was recorded in the requested period, or if no rule is left to propose.
        """
        allowed, refused = self._recent_uses(subject)
        rules, omitted = yield from self._rules(allowed, current)
        if not rules and not refused:
            raise NotFoundError(
                f"No advice for {subject.id}: no rule is left after applying min-days "
                "and the token's current permissions"
            )
        span = self._days(allowed + refused).bit_length()
        count = sum(use.count for _, _, use in allowed)
        warnings = self._warnings(subject, current, span, omitted)
        uses = "1 use" if count == 1 else f"{count:,} uses"
        title = (
            f"{subject.id} in {self.datacenter}: {uses} in {_days(span)} to "
            f"{format_day(self.today)}, seen by {self.servers.answered} of "
            f"{self.servers.asked} servers"
        )
        text = render([title, *warnings], rules) if rules else ""
        required = yield from _not_below(allowed, omitted)
        parsed = yield from parse_rendered(text)
        if failed := (yield from failing_uses(parsed, required, current or ALLOW_ALL)):
            raise ConsulError(
                f"The advice for {subject.id} is withheld, because it would not allow "
                f"{failed[0].resource}:{failed[0].access} on {failed[0].segment!r}. "
                "This is a bug in pyconsul"
            )
        return Advice(
            accessor_id=subject.id,
            description=subject.description,
            start=format_day(self.today + 1 - span),
            end=format_day(self.today),
            uses=count,
            servers=self.servers,
            rules=text,
            evidence=rules,
            refused=[as_recorded_use(*use) for use in refused],
            warnings=warnings,
        )

    def check(
        self, subject: Subject, current: Authorizer | None, rules: Sequence[Rule]
    ) -> SlicedWork[list[RecordedUse]]:
        """Return the token's recorded accesses that the ACL ``rules`` would deny.

        ``subject`` holds the accesses, and ``current`` is the token's authorizer.
        """
        allowed, _ = self._recent_uses(subject)
        return failing_uses(rules, allowed, current or ALLOW_ALL)

    def _uses(self, subject: Subject) -> tuple[_Uses, _Uses]:
        uses = list(subject.uses(self.today, self.request.window_days))
        return [u for u in uses if not u[0].refused], [u for u in uses if u[0].refused]

    def _recent_uses(self, subject: Subject) -> tuple[_Uses, _Uses]:
        allowed, refused = self._uses(subject)
        if not allowed and not refused:
            raise NotFoundError(
                f"No advice for {subject.id}: not seen since {_last_seen(subject)}"
            )
        return allowed, refused

    def _days(self, uses: _Uses) -> int:
        days = 0
        for _, _, use in uses:
            days |= use.days_until(self.today, self.request.window_days)
        return days

    def _rules(
        self, uses: _Uses, current: Authorizer | None
    ) -> SlicedWork[tuple[list[Evidence], list[Proposal]]]:
        """Return the proposed ACL rules, and separately those that are left out.

        A rule is left out if it was used on fewer days than the request's ``min_days``.
        """
        request = self.request
        proposals = yield from generalize(
            uses, self.today, request.window_days, self.existing
        )
        kept = [
            proposal
            for proposal in proposals
            if proposal.days.bit_count() >= request.min_days
        ]
        rules = yield from build_rules(
            kept,
            current or ALLOW_ALL,
            self.today,
            deny_rest=request.deny_rest and bool(kept),
        )
        return rules, [
            proposal
            for proposal in proposals
            if proposal.days.bit_count() < request.min_days
        ]

    def _warnings(
        self,
        subject: Subject,
        current: Authorizer | None,
        span: int,
        omitted: list[Proposal],
    ) -> list[str]:
        silent = self.servers.asked - self.servers.answered
        warnings = (
            span < DEFAULT_WINDOW_DAYS
            and f"The records cover only {_days(span)}, so they can miss weekly and "
            "monthly jobs.",
            silent
            and f"Servers that sent no records: {silent}. They are unreachable, run "
            "Consul, or lack acl.advice.enabled.",
            subject.incomplete
            and "Some names were not recorded, because acl.advice.max_names or a rate "
            "limit was reached.",
            current is None
            and "The token's current permissions are unknown, so these rules can allow "
            "more than it has.",
            omitted and f"Rules left out by min-days: {len(omitted)}.",
        )
        return [warning for warning in warnings if isinstance(warning, str)]


def _not_below(uses: _Uses, rules: list[Proposal]) -> SlicedWork[_Uses]:
    """Return the recorded accesses in ``uses`` that no proposed rule matches."""
    exact = {
        (rule.resource, rule.level, rule.name) for rule in rules if not rule.prefix
    }
    prefixes = [rule for rule in rules if rule.prefix]
    kept: _Uses = []
    for kind, name, use in uses:
        if (kind.resource, kind.level, name) not in exact and not any(
            (prefix.resource, prefix.level) == (kind.resource, kind.level)
            and name.startswith(prefix.name)
            for prefix in prefixes
        ):
            kept.append((kind, name, use))
        yield
    return kept


def _last_seen(subject: Subject) -> str:
    tables = subject.tables.values()
    days = (use.last_day for table in tables for _, use in table.entries())
    return format_day(max(days, default=0))


def _days(count: int) -> str:
    return "1 day" if count == 1 else f"{count} days"
