"""Run the corpus on real agents of any program."""

import json
import os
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


def observe(program, expected=None, seconds=25):
    """Return each check's status and output, after ``seconds`` or once as expected."""
    with tempfile.TemporaryDirectory() as directory:
        output = subprocess.check_output(
            [*NAMESPACES, sys.executable, "-Wignore", "-m", __name__],
            input=json.dumps([program, expected or {}, seconds]).encode(),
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


def _main(program, expected, seconds):
    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    subprocess.check_call(["ip", "address", "add", "fe80::1/64", "dev", "lo", "nodad"])
    for name, text in FILES.items():
        Path(name).write_text(text)
        subprocess.check_call(["mount", "--bind", name, f"/etc/{name}"])
    servers.certificate("ca.pem", ())
    results, clients = {}, []
    for proxy, settings, groups in reversed([*targets.agents()]):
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
    print(json.dumps(results, sort_keys=True))


if __name__ == "__main__":
    _main(*json.load(sys.stdin))
