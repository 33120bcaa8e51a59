"""The case of the protocol's key in ``proxy-defaults``, and rate limits on TCP."""

import json

import pytest
from endpoints_fakes import Cluster, run

from pyconsul.endpoints.connect.config_entry import ConfigEntryReplicator, normalise
from pyconsul.entry_kinds.entry_hash import entry_hash
from pyconsul.http.routes.config_entries import decode_entry, entry_json
from pyconsul.mesh.chain import CompileRequest
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import encode_config_entry
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.errors import CommandError, ConsulError
from pyconsul.types.mesh import ServiceConfigRequest, ServiceID

LIMITS = {"InstanceLevel": {"RequestsPerSecond": 5}}


def entry(kind, name="web", **fields):
    return decode_entry(json.dumps({"Kind": kind, "Name": name} | fields).encode())


def proxies(**config):
    return entry("proxy-defaults", "global", Config=config)


def router():
    return entry("service-router", Routes=[{"Destination": {"Service": "api"}}])


def write(cluster, one, method="Apply"):
    return cluster.ask(f"ConfigEntry.{method}", ConfigEntryRequest(entry=one))


def logged_by_older_release(cluster, one):
    command = encode_config_entry(ConfigEntryRequest(entry=normalise(one)))
    return cluster.log.propose(command)


def shown(cluster):
    stored = cluster.state.config_entry("proxy-defaults", "global").value.record
    return json.loads(entry_json(stored))


def protocol(state):
    request = CompileRequest(service="web", datacenter="dc1")
    return state.discovery_chain(request).value.compiled.protocol


def stored_fields(state):
    return [row.record.fields for row in state.config_entries("").value]


@pytest.mark.parametrize("store", [write, logged_by_older_release])
@pytest.mark.parametrize("config", [{"Protocol": "http"}, {"PROTOCOL": "HTTP"}])
def test_any_case_selects_the_protocol_and_is_read_back(store, config):
    async def main():
        cluster = Cluster()
        await store(cluster, proxies(**config))
        assert protocol(cluster.state) == "http"
        await write(cluster, router())
        assert shown(cluster)["Config"] == config
        assert shown(cluster)["Hash"] == entry_hash(normalise(proxies(**config)))
        args = ServiceConfigRequest(name="app", upstream_ids=[ServiceID(id="web")])
        central = (await cluster.ask("ConfigEntry.ResolveServiceConfig", args)).value
        assert central.proxy_config == config
        assert central.upstream_id_configs[0].config == {"protocol": "http"}

        await write(cluster, proxies(**dict.fromkeys(config, "grpc")))
        assert protocol(cluster.state) == "grpc"

    run(main)


def test_the_lower_case_key_wins_and_both_are_read_back():
    async def main():
        cluster, config = Cluster(), {"Protocol": "http", "protocol": "grpc"}
        await write(cluster, proxies(**config))
        assert (protocol(cluster.state), shown(cluster)["Config"]) == ("grpc", config)

    run(main)


def test_an_older_log_keeps_its_effect_and_its_tcp_chain():
    redirect = entry("service-resolver", Redirect={"Service": "db"})

    async def main():
        cluster = Cluster()
        await logged_by_older_release(cluster, proxies(Protocol="http"))
        with pytest.raises(CommandError, match='uses a protocol "tcp"'):
            await logged_by_older_release(cluster, router())
        for one in entry("service-defaults", "db", Protocol="tcp"), redirect:
            await logged_by_older_release(cluster, one)
        assert protocol(cluster.state) == "tcp"
        await write(cluster, redirect)
        await write(cluster, entry("service-defaults", Protocol="tcp"))
        assert protocol(cluster.state) == "tcp"

    run(main)


def test_a_secondary_replicates_what_its_primary_has_stored():
    async def main():
        primary, secondary = Cluster(), StateStore()
        replicator = ConfigEntryReplicator(primary.server.intentions)

        async def replicate(start):
            rows = primary.state.config_entries("").value
            commands = await replicator.changes(secondary, rows, None)
            for index, command in enumerate(commands, start):
                secondary.apply(index, command)
            assert stored_fields(secondary) == stored_fields(primary.state)

        limited = entry("service-defaults", "db", Protocol="tcp", RateLimits=LIMITS)
        for one in limited, proxies(Protocol="http"):
            await logged_by_older_release(primary, one)
        await replicate(100)
        await write(primary, router())
        await replicate(200)

    run(main)


def test_rate_limits_need_an_http_protocol_in_either_order_of_writes():
    async def rejected(*args):
        with pytest.raises(ConsulError, match='"web" would use tcp; set Protocol'):
            await write(*args)

    async def main():
        cluster, limited = Cluster(), entry("service-defaults", RateLimits=LIMITS)
        await rejected(cluster, limited)
        await write(cluster, proxies(Protocol="http"))
        await rejected(
            cluster, entry("service-defaults", Protocol="TCP", RateLimits=LIMITS)
        )
        await write(cluster, limited)
        await write(cluster, proxies(protocol="grpc"))
        await rejected(cluster, proxies())
        await rejected(cluster, proxies(), "Delete")
        await write(cluster, limited, "Delete")
        await write(cluster, proxies(), "Delete")

    run(main)


def test_stored_rate_limits_on_tcp_block_no_change_of_the_defaults():
    async def main():
        cluster, limited = Cluster(), entry("service-defaults", RateLimits=LIMITS)
        await logged_by_older_release(cluster, limited)
        await write(cluster, proxies(local_request_timeout_ms=5))
        await write(cluster, proxies(protocol="http"))
        await write(cluster, limited)

    run(main)


@pytest.mark.parametrize("store", [write, logged_by_older_release])
def test_a_new_chain_cannot_mix_the_default_with_tcp(store):
    async def main():
        cluster = Cluster()
        await store(cluster, proxies(Protocol="http"))
        await write(cluster, entry("service-defaults", "db", Protocol="tcp"))
        with pytest.raises((CommandError, ConsulError), match="inconsistent protocols"):
            await write(cluster, entry("service-resolver", Redirect={"Service": "db"}))

    run(main)
