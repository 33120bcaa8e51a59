"""Apply a set-up of ``xds_setups.py`` to an agent, and read its proxies' resources."""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import time
from urllib.parse import quote

from mesh_proxies.light_envoy import LightEnvoy, plain
from polling import eventually
from running_agent import RunningAgent

from differential.xds_setups import LOCAL, REMOTE, UPSTREAMS

DEADLINE_S = 30.0
_SERVICES = (*UPSTREAMS, "web", "legacy", "bank", "mail")
_QUERY = {"Name": "nearest", "Service": {"Service": "mail"}}
# The timers of -dev cost CPU time while idle, and fail members on a busy host.
_SLOW = 'gossip_interval = "1s" probe_interval = "30s" probe_timeout = "20s"'
_GOSSIP = f"-hcl=gossip_lan {{ {_SLOW} }} gossip_wan {{ {_SLOW} }}"


class Datacenters:
    """The only server of ``dc1``, federated with the only server of ``dc2``."""

    def __init__(self, stack, folder, kind=RunningAgent):
        def start(name, *flags):
            flags += ("-dev", "-log-level=warn", '-hcl=primary_datacenter = "dc1"')
            agent = kind(folder, f"-datacenter={name}", _GOSSIP, *flags, node=name)
            stack.callback(agent.stop, signal.SIGKILL)  # A graceful leave is slow.
            return agent

        folder.mkdir(exist_ok=True)
        self.agent = start("dc1")
        wan = f"-retry-join-wan=127.0.0.1:{self.agent.ports['serf_wan']}"
        remote = start("dc2", wan)
        for path, body in REMOTE:
            remote.put(path, body)
        for path, body in LOCAL:
            self.agent.put(path, body)
        roots = "/v1/connect/ca/roots"
        eventually(lambda: remote.request("GET", roots)[0] == 200)
        self.domain = remote.eventually(roots, lambda got: got["Roots"])["TrustDomain"]
        self.agent.eventually("/v1/catalog/datacenters", lambda names: names[1:])
        assert self.agent.request("POST", "/v1/query", _QUERY)[0] == 200

    @contextlib.contextmanager
    def applied(self, setup):
        """Send the requests and yield the indexes of the rejected ones; then undo."""
        agent, requests = self.agent, setup["requests"]
        statuses = [agent.request("PUT", path, body)[0] for path, body in requests]
        try:
            yield [at for at, status in enumerate(statuses) if status != 200]
        finally:
            for path, body in reversed(requests):
                if path == "/v1/config":
                    name = quote(body.get("Name", "mesh"))
                    agent.request("DELETE", f"{path}/{body['Kind']}/{name}")
                elif path == "/v1/catalog/register":
                    agent.put("/v1/catalog/deregister", {"Node": body["Node"]})
                else:
                    agent.request("PUT", f"/v1/agent/service/deregister/{body['Name']}")

    def resources(self, setup, is_final=None, quiet_s=1.5):
        """Return the resources of each proxy, by kind and name.

        The result is the first one that ``is_final`` accepts, or else the one that has
        listeners and has not changed for ``quiet_s``.
        """
        return asyncio.run(self._resources(setup, is_final, quiet_s))

    async def _resources(self, setup, is_final, quiet_s):
        loop, envoys = asyncio.get_running_loop(), {}
        for proxy in setup["proxies"]:
            envoys[proxy] = envoy = LightEnvoy(proxy, version=31, node=setup["node"])
            port = self.agent.ports["grpc"]
            await loop.create_connection(lambda one=envoy: one, "127.0.0.1", port)
        started = changed = time.monotonic()
        seen, result = -1, {}
        while time.monotonic() < started + max(DEADLINE_S, quiet_s):
            await asyncio.sleep(0.1)
            count = sum(len(envoy.responses) for envoy in envoys.values())
            if count != seen:
                result = {name: self._read(envoy) for name, envoy in envoys.items()}
                if is_final and is_final(result):
                    break
                # No response arrives during the comparison, so that is not quiet time.
                seen, changed = count, time.monotonic()
            has_started = all(
                envoy.resources["listeners"] or envoy.outcome
                for envoy in envoys.values()
            )
            if has_started and time.monotonic() > changed + quiet_s:
                break
        for envoy in envoys.values():
            envoy.close()
        await asyncio.sleep(0)  # The transports close in the next iteration.
        return result

    def _read(self, envoy):
        resources = {
            kind: {name: plain(item) for name, item in items.items()}
            for kind, items in envoy.resources.items()
        }
        text = json.dumps(resources).replace(self.domain, "TRUSTDOMAIN")
        for service in _SERVICES if "240.0." in text else ():
            chain = self.agent.get(f"/v1/discovery-chain/{service}")["Chain"]
            for address in chain.get("AutoVirtualIPs") or ():
                text = text.replace(f'"{address}"', f'"{virtual_ip(service)}"')
        return json.loads(text)


def virtual_ip(service):
    """Return the address that results have in place of a service's assigned one."""
    return f"241.0.0.{_SERVICES.index(service) + 1}"
