"""Record the permissions that each token uses on a server, for policy advice."""

from __future__ import annotations

import hashlib
import logging
from typing import Final

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.resolver import is_anonymous
from pyconsul.acl.rules import RULES_CACHE_BYTES, parse_steps
from pyconsul.acl.token_rules import authorizer_bytes
from pyconsul.advice.policy import quote
from pyconsul.advice.recorder import Recorder
from pyconsul.advice.rpc import recorded_calls
from pyconsul.advice.store import UseStore
from pyconsul.advice.uses import Subject, parse_kind
from pyconsul.endpoints.acl.resolver import ANONYMOUS
from pyconsul.endpoints.context import Context
from pyconsul.lib.futures import then
from pyconsul.lib.timeslice import LazyValue, SlicedWork
from pyconsul.state.tables.declared import POLICIES, TOKENS
from pyconsul.types.acl import ACLToken
from pyconsul_support.bounded import BoundedDict

log = logging.getLogger("acl")
ACCESSOR_VARIABLE: Final = "${accessor}"
_DESCRIPTION_MAX: Final = 256


class Recording:
    """Records the ACL permissions that each token uses on one server.

    ``shadow`` is the name of a trial policy, and can contain ``${accessor}``. A warning
    is logged if a token uses a new permission that the trial policy would not allow.
    """

    def __init__(self, server: Context, max_names: int, shadow: str = "") -> None:
        self._server = server
        self.shadow = shadow
        self.store = UseStore(max_names)
        self.recorder = Recorder(
            self.store,
            self.subject_of,
            server.state,
            key_list_policy=server.options.acl.key_list_policy,
            clock=server.clock.settled_s,
        )
        self.calls = recorded_calls(self.recorder, server.state)
        self.recorder.on_new_use = self._test_shadow
        self.requests = 0
        """The number of advice requests that this server is working on."""
        self._shadows = BoundedDict[str, LazyValue[Authorizer]](RULES_CACHE_BYTES)

    def subject_of(self, secret: str, node: str = "") -> Subject | None:
        """Return the record of the ACL permissions that a token has used.

        ``secret`` is the token's secret ID. Returns ``None`` if no record is kept for
        the token, as for the agent recovery token.

        If ``node`` is given, the result is a second record that covers only that node.
        Requests without a usable accessor ID are also recorded there, so that an
        operator can find the program that sent them.
        """
        server = self._server
        if server.options.acl.enabled and not node:
            template = self._token_subject(secret)
        elif is_anonymous(secret):
            template = Subject(ANONYMOUS, description="Requests without a token")
        else:
            salted = f"{server.options.datacenter}:{secret}".encode(errors="replace")
            name = f"token-{hashlib.sha256(salted).hexdigest()[:8]}"
            template = Subject(name, description="A token that ACLs would check")
        if template is None:
            return None
        template.id += node and f"@{node}"
        subject = self.store.subject(template.id, template)
        if subject is not None:
            subject.accessor = template.accessor
            subject.description = template.description
        return subject

    def _token_subject(self, secret: str) -> Subject | None:
        accessor = self._server.resolver.accessor_id(secret)
        if not accessor:
            return None  # The agent recovery token has no policies to improve.
        token = self._server.state.table(TOKENS).find(accessor)
        if token is None:  # A secondary datacenter need not replicate tokens.
            return Subject(accessor, accessor)
        return Subject(
            subject_id(token), accessor, token.description[:_DESCRIPTION_MAX]
        )

    def _test_shadow(self, subject: Subject, kind: str, name: str) -> None:
        if not self.shadow or not subject.accessor:
            return
        policy_name = self.shadow.replace(ACCESSOR_VARIABLE, subject.accessor)
        policies = self._server.state.table(POLICIES).where("Name", policy_name)
        if not policies:
            return
        rules = policies[0].rules
        shadow = self._shadows.get(rules)
        if shadow is None:
            shadow = LazyValue(_shadow_authorizer(rules))
            # Even the largest must fit, or each new use would compile it again.
            size = min(authorizer_bytes(rules), RULES_CACHE_BYTES)
            self._shadows.put(rules, shadow, size)
        need, accessor = parse_kind(kind), subject.accessor

        def test(authz: Authorizer) -> None:
            decide = authz.decide_prefix if need.prefix else authz.decide
            if decide(need.resource, name).level < need.level:
                log.warning(
                    "would be %s: accessor=%s %s %s policy=%s",
                    "filtered" if need.filters else "refused",
                    accessor,
                    kind.removesuffix("?"),
                    quote(name[:_DESCRIPTION_MAX]),
                    policy_name,
                )

        then(shadow.make(), test)


def _shadow_authorizer(text: str) -> SlicedWork[Authorizer]:
    rules = yield from parse_steps(text)
    return (yield from Authorizer.build(rules, default_allow=False))


def subject_id(token: ACLToken) -> str:
    """Return the ID under which the permissions that a token uses are recorded.

    This is normally the accessor ID. Login tokens are short-lived, so those with the
    same auth method and identities share one ID.
    """
    if not token.auth_method:
        return token.accessor_id
    names = (
        *(identity.service_name for identity in token.service_identities or ()),
        *(identity.node_name for identity in token.node_identities or ()),
        *(link.id for link in (*(token.roles or ()), *(token.policies or ()))),
        *(
            policy.template_variables.name
            if policy.template_variables
            else policy.template_name
            for policy in token.templated_policies or ()
        ),
    )
    return f"login:{token.auth_method}:{'+'.join(sorted(set(names)))}"
