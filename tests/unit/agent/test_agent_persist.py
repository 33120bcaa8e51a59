"""Files of services and checks: as Consul reads them, and whole or not at all."""

from __future__ import annotations

import asyncio
import json
import os
from hashlib import md5

import pytest
from msgspec import inspect, structs

from pyconsul.agent.local.persist import (
    Persistence,
    StoredCheck,
    StoredService,
    saved_records,
)
from pyconsul.config.definitions import CheckDefinition
from pyconsul.types.records import HealthCheck, NodeService

# Observed with one stored check for each name: Consul drops those with other names.
CONSUL_1_7 = """AliasNode AliasService Body CheckID DeregisterCriticalServiceAfter
    DockerContainerID FailuresBeforeCritical GRPC GRPCUseTLS HTTP Header Interval Method
    Name Notes OutputMaxSize ScriptArgs Shell Status SuccessBeforePassing TCP
    TLSSkipVerify TTL Timeout"""
CONSUL_1_22 = f"""{CONSUL_1_7} DisableRedirects FailuresBeforeWarning H2PING
    H2PingUseTLS OSService TCPUseTLS TLSServerName UDP"""
# Earlier releases read these from ChkType, so a downgrade would lose them elsewhere.
ONLY_PYCONSUL = {"AllowedTags", "AllowedWeights"}


def nulls(value):
    if isinstance(value, dict):
        value = list(value.values())
    return value is None or (isinstance(value, list) and any(map(nulls, value)))


def save(files, *records):
    async def main():
        files.commit(await files.stage(records))
        await files.flush()

    asyncio.run(main())


def test_no_member_is_null_and_all_is_read_back(tmp_path):
    files = Persistence(str(tmp_path))
    service = NodeService(id="web", service="web", tags=["a"], meta={"k": "v"})
    check = HealthCheck(node="n", check_id="c", status="passing")
    save(
        files,
        StoredService(service=service, token="secret"),
        StoredCheck(check=check, chk_type=CheckDefinition(ttl=10)),
    )
    paths = [path for path in tmp_path.glob("*/*") if path.is_file()]
    assert len(paths) == 2
    for path in paths:
        assert not nulls(json.loads(path.read_text())), path
    [stored] = files.services()
    assert (stored.service, stored.token) == (service, "secret")
    [kept] = files.checks()
    assert (kept.check, kept.chk_type.ttl) == (check, 10)


def test_a_flipped_bit_is_no_other_service(tmp_path, caplog):
    files = Persistence(str(tmp_path))
    save(files, StoredService(service=NodeService(id="web", service="web", port=80)))
    [path] = (tmp_path / "services").iterdir()
    path.write_bytes(path.read_bytes().replace(b'"Port":80', b'"Port":90'))
    assert list(files.services()) == []
    assert str(path) in caplog.text


def test_a_file_without_a_name_is_neither_service_nor_check(tmp_path, caplog):
    files = Persistence(str(tmp_path))
    for kind in ("services", "checks"):
        (tmp_path / kind).mkdir()
        (tmp_path / kind / "x").write_text('{"a": 1}')
    # A check without a name would make the whole node critical.
    assert [*files.services(), *files.checks()] == []
    assert str(tmp_path / "services" / "x") in caplog.text
    assert str(tmp_path / "checks" / "x") in caplog.text


def consul_file(directory, key, body):
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / md5(key.encode(), usedforsecurity=False).hexdigest()
    path.write_text(json.dumps(body))
    return path


def stored_service(port):
    return {"Service": {"ID": "web", "Service": "web", "Port": port}}


def test_a_deregistration_deletes_the_files_that_consul_wrote(tmp_path):
    consul_file(tmp_path / "services", "web", stored_service(80))
    consul_file(tmp_path / "checks", "ttl", {"Check": {"CheckID": "ttl"}})
    result = {"CheckID": "ttl", "Status": "passing", "Expires": 10}
    consul_file(tmp_path / "checks/state", "ttl", result)
    files = Persistence(str(tmp_path))
    assert len([*files.services(), *files.checks()]) == 2
    assert files.state("ttl", 5).status == "passing"
    files.drop_service("web")
    files.drop_check("ttl")
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_the_more_recent_of_two_files_is_kept(tmp_path):
    for port, modified, expected in [(1, 100, 1), (2, 50, 1), (3, 200, 3)]:
        path = consul_file(tmp_path / "services", "web", stored_service(port))
        os.utime(path, (modified, modified))
        [found] = Persistence(str(tmp_path)).services()
        assert found.service.port == expected


def test_checks_are_stored_and_rewritten_in_the_form_that_consul_loads(tmp_path):
    definition = {"ID": "ttl", "ServiceID": "web", "Token": "t", "TTL": 5}
    for name, given in (("ttl", definition), ("maintenance", {})):
        body = {
            "Check": {"CheckID": name, "Type": name},
            "ChkType": given,
            "Token": "t",
        }
        consul_file(tmp_path / "checks", name, body)
    assert len([*Persistence(str(tmp_path)).checks()]) == 2
    written = [json.loads(path.read_text()) for path in tmp_path.glob("checks/*")]
    by_id = {
        one["Check"]["CheckID"]: (one.get("ChkType"), one["Token"]) for one in written
    }
    assert by_id == {"ttl": ({"TTL": 5}, "t"), "maintenance": (None, "t")}


def other_value(kind, default=None):
    match kind:
        case inspect.UnionType():
            return other_value(kind.types[0])
        case inspect.ListType():
            return [other_value(kind.item_type)]
        case inspect.DictType():
            return {"x": other_value(kind.value_type)}
        case inspect.BoolType():
            return not default
    return "x" if isinstance(kind, inspect.StrType) else 1


def test_every_field_of_a_check_is_stored_under_a_name_that_consul_accepts(tmp_path):
    """See "Add a field to a check" in docs/design/state.md."""
    fields = inspect.type_info(CheckDefinition).fields
    given = CheckDefinition(**{f.name: other_value(f.type, f.default) for f in fields})
    files = Persistence(str(tmp_path))
    save(files, StoredCheck(check=HealthCheck(node="n", check_id="c"), chk_type=given))
    [path] = filter(os.path.isfile, tmp_path.glob("checks/*"))
    stored = json.loads(path.read_text())["ChkType"]
    assert stored.keys() - ONLY_PYCONSUL == set(CONSUL_1_22.split())
    [kept] = files.checks()
    assert kept.definition == structs.replace(given, id="", service_id="", token="")


def test_named_ports_are_stored_and_rewritten_as_consul_stores_them(tmp_path):
    """Consul exits at a file with both ``Port`` and ``Ports``, as 0.11 wrote it."""
    ports = [{"Name": "a", "Port": 80, "Default": True}, {"Name": "b", "Port": 81}]
    body = stored_service(80)
    body["Service"]["Ports"] = ports
    consul_file(tmp_path / "services", "web", body | {"Token": "t"})
    for _ in range(2):
        [stored] = Persistence(str(tmp_path)).services()
        assert (stored.service.port, stored.token) == (80, "t")
        [path] = (tmp_path / "services").iterdir()
        saved = json.loads(path.read_text())["Service"]
        assert (saved["Port"], [one["Port"] for one in saved["Ports"]]) == (0, [80, 81])


def test_a_data_dir_that_cannot_be_examined_is_not_reported_as_empty(tmp_path):
    assert [*saved_records(str(tmp_path), "services", StoredService)] == []
    with pytest.raises(OSError, match="too long"):
        next(saved_records(str(tmp_path / ("x" * 300)), "services", StoredService))
