"""The agent's own tokens: files, the API, persistence."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from pyconsul.agent.local.identities import Identity
from pyconsul.agent.local.tokens import AgentTokens
from pyconsul.types.errors import ConsulError, NotFoundError, StartError


def tokens(folder: Path | None = None, **given: str) -> AgentTokens:
    config: Any = SimpleNamespace(
        acl_keeps_tokens=folder is not None,
        data_dir=str(folder or ""),
        node_name="n1",
        server=False,
        datacenter="dc1",
        primary_datacenter="",
        acl_tokens=given,
    )
    return AgentTokens(config)


def test_a_reload_brings_back_what_the_files_say() -> None:
    held = tokens(default="d")
    changes: list[str] = []
    held.on_change.append(lambda: changes.append(held.secret(Identity.REQUEST)))
    assert (held.secret(Identity.REQUEST), held.secret(Identity.NODE)) == ("d", "d")
    held.set("acl_token", "x")
    held.set("agent", "a")
    assert (held.secret(Identity.REQUEST), held.secret(Identity.NODE)) == ("x", "a")
    held.apply_config({"default": "d"})
    assert (held.secret(Identity.REQUEST), held.secret(Identity.NODE)) == ("d", "d")
    assert changes == ["x", "x", "d"]
    with pytest.raises(NotFoundError, match='"recovery" is unknown'):
        held.set("recovery", "x")


def test_the_recovery_token_is_judged_here() -> None:
    held = tokens(agent_recovery="help")
    rights = held.known["help"]
    assert rights.agent_write("n1")
    assert rights.node_read("other")
    assert not rights.agent_read("other")
    assert not rights.operator_read()
    held.set("agent_master", "again")
    assert held.known.keys() == {"again"}


def test_stored_tokens_win_over_the_files(tmp_path: Path) -> None:
    tokens(tmp_path, default="d").set("agent_master", "r")
    file = tmp_path / "acl-tokens.json"
    stored = json.loads(file.read_bytes())
    assert stored.pop("Checksum")
    assert stored == {"agent_master": "r"}
    assert file.stat().st_mode & 0o777 == 0o600
    held = tokens(tmp_path, default="d", agent_recovery="file")
    assert (held.secret(Identity.REQUEST), *held.known) == ("d", "r")
    held.apply_config({"default": "e"})
    assert (held.secret(Identity.REQUEST), *held.known) == ("e", "r")
    file.write_text("[")
    with pytest.raises(StartError, match=r"acl-tokens\.json"):
        tokens(tmp_path)


@pytest.mark.parametrize(
    ("before", "after"),
    [(b'"agent"', b'"aggnt"'), (b'"secret"', b'"secrdt"'), (b'"secret"', b"null")],
)
def test_a_damaged_file_is_no_other_token(
    tmp_path: Path, before: bytes, after: bytes
) -> None:
    tokens(tmp_path).set("agent", "secret")
    file = tmp_path / "acl-tokens.json"
    file.write_bytes(file.read_bytes().replace(before, after))
    with pytest.raises(StartError, match="checksum"):
        tokens(tmp_path)
    file.write_text('{"agent": null}')
    with pytest.raises(StartError, match='"agent" must be a string'):
        tokens(tmp_path)
    # As Consul and earlier versions write it.
    file.write_text('{"agent": "secret"}')
    assert tokens(tmp_path).secret(Identity.NODE) == "secret"


def test_a_token_that_cannot_be_persisted_is_never_used(tmp_path: Path) -> None:
    held = tokens(tmp_path / "missing")
    with pytest.raises(ConsulError, match="the token was not changed"):
        held.set("default", "secret")
    held.apply_config({})
    assert held.secret(Identity.REQUEST) == ""
