"""Run the corpus on real agents of any program."""

import asyncio
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import httpx

from check_corpus import servers, targets

# The agents exit with the PID namespace.
NAMESPACES = ["unshare", "-Urnmpf", "--mount-proc", "--kill-child"]
FILES = {
    "hosts": targets.HOSTS,
    "resolv.conf": "nameserver 127.0.0.1\n",
    "host.conf": "multi on\n",
}


def observe(program, expected=None, seconds=25, *, is_down=False):
    """Return each check's status and output, after ``seconds`` or once as expected.

    With ``is_down``, each target is replaced by a twin that is down behind the same
    gateway, redirect or proxy.
    """
    return _in_namespaces("statuses", is_down, program, expected or {}, seconds)


def count_requests(*, is_down=False):
    """Return how many requests each HTTP or gRPC check sends in one run."""
    return _in_namespaces("requests", is_down)


def _in_namespaces(*arguments):
    with tempfile.TemporaryDirectory() as directory:
        output = subprocess.check_output(
            [*NAMESPACES, sys.executable, "-Wignore", "-m", __name__],
            input=json.dumps(arguments).encode(),
            cwd=directory,
            env={
                "PATH": os.environ["PATH"] + ":/usr/sbin",
                "PYTHONPATH": str(Path(__file__).parents[1]),
            },
        )
    return json.loads(output)


def _start(program, number, proxy, settings):
    names = ("http", "server", "serf_lan")
    ports = {name: 9000 + 10 * number + at for at, name in enumerate(names)}
    settings |= {
        "ports": ports | {"dns": -1},
        "bind_addr": "127.0.0.1",
        "data_dir": f"data{number}",
        "disable_update_check": True,
        "performance": {"rpc_hold_timeout": "1ms"},
    }
    Path(f"{number}.json").write_text(json.dumps(settings))
    proxies = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), proxy)
    process = subprocess.Popen(
        [*program, "agent", f"-config-file={number}.json"],
        env=os.environ | (proxies if proxy else {"SSL_CERT_FILE": "ca.pem"}),
        stdout=subprocess.DEVNULL,
    )
    url = f"http://127.0.0.1:{ports['http']}/v1/agent/"
    client = httpx.Client(base_url=url, timeout=60)
    while process.poll() is None:
        try:
            client.get("checks")
        except httpx.ConnectError:
            time.sleep(0.1)
        else:
            return client
    raise SystemExit("the agent did not start")


def _main(task, is_down, *arguments):
    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    subprocess.check_call(["ip", "address", "add", "fe80::1/64", "dev", "lo", "nodad"])
    for name, text in FILES.items():
        Path(name).write_text(text)
        subprocess.check_call(["mount", "--bind", name, f"/etc/{name}"])
    servers.certificate("ca.pem", ())
    if is_down:
        servers.outage.set()
    agents = [*targets.agents()]
    for _, _, groups in agents if is_down else ():
        for check in (each for group in groups.values() for each in group.values()):
            # These checks have no response in which a target could report a failure.
            address = check.get("TCP") or check.get("UDP") or check.get("H2PING", "")
            if port := re.search(r":(\d+)$", address):
                servers.stop(int(port[1]))
    results = {"statuses": _statuses, "requests": _requests}[task](agents, *arguments)
    print(json.dumps(results, sort_keys=True))


def _requests(agents):
    """Run each probe directly, because an agent's runs cannot be told apart."""
    import msgspec

    from pyconsul.agent.checks.dial import ClientTls
    from pyconsul.agent.checks.factory import make_probe
    from pyconsul.config.definitions import CheckDefinition

    keys = {}

    async def run(name, check, tls):
        if "GRPC" in check:
            keys[name] = ":" + check["GRPC"].rpartition(":")[2].partition("/")[0]
        else:
            keys[name] = str(len(keys))
            check["Header"] = check.get("Header", {}) | {"X-Target": [keys[name]]}
        seconds = int(check.pop("Timeout", "20s")[:-1])
        probe = make_probe(
            msgspec.convert(check, CheckDefinition), 99, tls, lambda: None
        )
        with contextlib.suppress(OSError, ValueError):
            await asyncio.wait_for(probe.run(), seconds if seconds > 0 else 20)

    async def run_all():
        for proxy, settings, groups in agents:
            os.environ.update(HTTP_PROXY=proxy, HTTPS_PROXY=proxy)
            tls = ClientTls("ca.pem", cert_file=settings.get("cert_file", ""))
            await asyncio.gather(
                *(
                    run(f"{group}: {name}", check, tls)
                    for group, checks in groups.items()
                    for name, check in checks.items()
                    if "HTTP" in check or "GRPC" in check
                )
            )

    asyncio.run(run_all())
    return {name: servers.requests[key] for name, key in keys.items()}


def _statuses(agents, program, expected, seconds):
    results, clients = {}, []
    for proxy, settings, groups in reversed(agents):
        clients.append(client := _start(program, len(clients), proxy, settings))
        for group, checks in groups.items():
            for name, check in checks.items():
                body = check | {"Name": f"{group}: {name}", "Interval": "4s"}
                text = client.put("check/register", json=body).text
                results[body["Name"]] = "no result", text
    deadline, left = time.monotonic() + seconds, set(results)
    while left and time.monotonic() < deadline:
        time.sleep(0.5)
        for client in clients:
            for name, check in client.get("checks").json().items():
                if name in left and check["Output"]:
                    results[name] = check["Status"], check["Output"][:300]
                    if check["Status"] == expected.get(name):
                        left.remove(name)
    return results


if __name__ == "__main__":
    _main(*json.load(sys.stdin))
