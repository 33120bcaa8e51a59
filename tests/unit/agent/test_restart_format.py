"""The handover format stays readable for the releases that have its number."""

import json
from pathlib import Path

import msgspec

from pyconsul.agent.restart.messages import FORMAT, AnyMessage

STORED = Path(__file__).parents[2] / f"data/handover/format-{FORMAT}.json"


def contains(new, old):
    """Return whether ``new`` has at most gained fields."""
    if isinstance(old, dict):
        return all(key in new and contains(new[key], old[key]) for key in old)
    if isinstance(old, list):
        return len(new) == len(old) and all(map(contains, new, old, strict=False))
    return new == old


def test_each_message_of_this_format_is_decoded_without_loss():
    """If this fails, give the new field a default, or else raise ``FORMAT``."""
    stored = json.loads(STORED.read_text())
    messages = msgspec.json.decode(STORED.read_bytes(), type=list[AnyMessage])
    assert {type(message) for message in messages} == {*AnyMessage.__args__}
    assert contains(json.loads(msgspec.json.encode(messages)), stored)
