"""The ACL policies that the manual prints, so that tests use exactly those."""

from __future__ import annotations

import re
import textwrap

from typed_docs import ROOT

_BLOCK = re.compile(r"^ *```[^\n]*\n(.*?)^ *```$", re.M | re.S)
_FLAG = re.compile(r"-rules[= ]'([^']*)'")
_RULES = re.compile(
    r"""(?:\s|\#.*+
        |\w+\ +"[^"]*"\s*\{\s*policy\ *=[^}]*\}
        |(?:acl|keyring|mesh|operator|peering)\ *=\ *"\w+"
    )++""",
    re.X,
)


def policies(page: str) -> list[str]:
    """Return a page's policies in order: code blocks of rules, and ``-rules`` flags.

    ``page`` is relative to the repository, as in ``docs/how-to/use/locks.md``.
    """
    found = []
    for block in _BLOCK.findall((ROOT / page).read_text(encoding="utf-8")):
        texts = _FLAG.findall(block) or [textwrap.dedent(block)]
        found += [text for text in texts if _RULES.fullmatch(text)]
    return found


def policy(page: str, containing: str = "") -> str:
    """Return the first policy of a page that contains a string."""
    for rules in policies(page):
        if containing in rules:
            return rules
    raise LookupError(f"{page} has no ACL policy that contains {containing!r}")


def for_any_name(rules: str, access: str = "read") -> str:
    """Extend the rules of one access level from the example's names to all names.

    Tests choose their own key and service names. The result still grants only the
    resource types and access levels that the page prints.
    """
    rule = rf'([a-z]+)(?:_prefix)? +"[^"]*" *(\{{ policy = "{access}" \}})'
    return re.sub(rule, r'\1_prefix "" \2', rules)
