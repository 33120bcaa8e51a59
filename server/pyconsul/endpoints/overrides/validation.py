"""Validate an override before it enters the Raft log."""

from __future__ import annotations

import re

from pyconsul.lib.lengths import is_too_long
from pyconsul.types.errors import INVALID_OVERRIDE, BadRequestError
from pyconsul.types.overrides.records import Override
from pyconsul_client.override_names import NAME_CHARS_MAX
from pyconsul_support.limits import Limit

RULES_MAX = Limit(10_000, "overrides")
"""Overrides in a datacenter; another one gets status 400."""
GROUP_RULES_MAX = Limit(32, "overrides_per_target")
"""Overrides with the same service and node; another one gets status 400.

Each registration of a matching instance evaluates all of them.
"""
RULE_BYTES = Limit(2048, "override_bytes")
"""Size of an override's selectors, tags and reason; a larger one gets status 400."""
TAGS_MAX = Limit(16, "override_tags")
"""Tags that one override adds and removes; with more, it gets status 400."""
_WEIGHT_MAX = 65535
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]*")


def check_rule(rule: Override, *, name_only: bool) -> None:
    """Raise ``BadRequestError`` if a rule is invalid."""
    problem = _name_problem(rule.name)
    if not (problem or name_only):
        problem = _size_problem(rule) or _meaning_problem(rule)
    if problem:
        raise BadRequestError(INVALID_OVERRIDE + problem)


def _name_problem(name: str) -> str:
    if len(name) <= NAME_CHARS_MAX and _NAME.fullmatch(name):
        return ""
    return (
        "the name must start with a letter or digit, and have at most "
        f"{NAME_CHARS_MAX} letters, digits, dots, colons, hyphens and underscores"
    )


def _tags(rule: Override) -> list[str]:
    return [*(rule.add_tags or ()), *(rule.remove_tags or ())]


def _size_problem(rule: Override) -> str:
    if TAGS_MAX.is_below(len(_tags(rule))):
        return f"AddTags and RemoveTags can have at most {TAGS_MAX} tags together"
    texts = rule.service, rule.node, rule.service_id, rule.tag, rule.reason
    text = "".join((*texts, *_tags(rule)))
    if is_too_long(text, RULE_BYTES):
        RULE_BYTES.reached()
        return f"the selectors, tags and Reason can have at most {RULE_BYTES} bytes"
    if text.encode(errors="replace").decode() != text:
        return "the selectors, tags and Reason must be valid UTF-8"
    return ""


def _meaning_problem(rule: Override) -> str:
    tags = _tags(rule)
    if rule.service_id and not (rule.service and rule.node):
        return "ServiceID needs both Service and Node"
    if not (rule.service or rule.node):
        return "select instances with Service, Node or both"
    if not 0 <= rule.weight <= _WEIGHT_MAX:
        return f"Weight must be between 1 and {_WEIGHT_MAX}"
    if not (rule.drain or tags or rule.weight):
        return "set at least one of Drain, AddTags, RemoveTags and Weight"
    if not rule.service and (tags or rule.weight):
        return "a rule without Service can only drain"
    return "" if all(tags) else "AddTags and RemoveTags cannot have an empty tag"
