"""``SyncClient`` works in both workers of each common application server."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import psutil
import pytest
from client_agents import KINDS, ROOT_TOKEN, default_deny, mutual_tls
from polling import eventually
from running_agent import free_port
from scale import scaled, soak_only
from system_features import needs_proc

GUNICORN = "gunicorn matrix_app:wsgi --workers 2 --bind 127.0.0.1:PORT -k"
UWSGI = "uwsgi --module matrix_app:wsgi --processes 2 --http-socket 127.0.0.1:PORT"
SERVERS = {
    **{
        f"gunicorn-{kind}{preload[1:]}": f"{GUNICORN} {kind} {preload}"
        for kind in ("sync", "gthread", "gevent")
        for preload in ("", "--preload")
    },
    "uwsgi": UWSGI,
    "uwsgi-master": f"{UWSGI} --master",
    "uwsgi-lazy": f"{UWSGI} --master --lazy-apps",
    "uvicorn": "uvicorn matrix_app:asgi --workers 2 --port PORT",
    "celery": "celery -A matrix_app:celery worker --pool prefork --concurrency 2",
}
IN_CI = ("gunicorn-gevent", "gunicorn-gevent-preload", "uwsgi-master")


@pytest.fixture(scope="module", params=KINDS if scaled(0, 1) else KINDS[:1])
def secured(request, tmp_path_factory):
    folder, port = tmp_path_factory.mktemp("agent"), free_port()
    settings = mutual_tls(folder, port)
    with default_deny(request.param, folder, **settings) as agent:
        agent.put("/v1/agent/service/register", {"Name": "db", "Port": 5432})
        agent.variables = {
            "CONSUL_HTTP_ADDR": f"https://localhost:{port}",
            "CONSUL_HTTP_TOKEN": ROOT_TOKEN,
            "CONSUL_CACERT": settings["ca_file"],
            "CONSUL_CLIENT_CERT": settings["cert_file"],
            "CONSUL_CLIENT_KEY": settings["key_file"],
        }
        yield agent


@contextlib.contextmanager
def running(name, port, folder, agent):
    program, *words = SERVERS[name].replace("PORT", str(port)).split()
    variables = agent.variables | {"APP_NAME": name, "APP_PORT": str(port)}
    variables |= {"HOME": str(folder), "PYTHONPATH": str(Path(__file__).parent)}
    argv = [Path(sys.executable).with_name(program), *words]
    with subprocess.Popen(
        argv, cwd=folder, env=os.environ | variables, start_new_session=True
    ) as process:
        try:
            yield process
            if name == "uwsgi":
                os.killpg(process.pid, signal.SIGINT)  # No master stops the workers.
            elif program == "uwsgi":
                process.send_signal(signal.SIGINT)  # SIGTERM would reload it.
            else:
                process.terminate()
            process.wait(60)
            eventually(lambda: name not in agent.get("/v1/agent/services"))
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=() if n in IN_CI else soak_only()) for n in SERVERS]
)
def test_the_application_works(secured, name, tmp_path, capfd):
    port, opener = free_port(), build_opener(ProxyHandler({}))
    passing = f"/v1/health/service/{name}?passing"

    def get(path):
        with opener.open(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
            return json.load(response)

    def concurrently(path):
        with ThreadPoolExecutor(6) as pool:
            return list(pool.map(get, [path] * 6))

    def both_workers_return(path, expected):
        seen = {}
        eventually(
            lambda: seen.update(concurrently(path)) or list(seen.values()),
            lambda values: values == [expected] * 2,
        )
        return list(seen)

    secured.put(f"/v1/kv/{name}/setting", b"one")
    with running(name, port, tmp_path, secured):
        both_workers_return("/pushed", "one")
        for text in ("two", "three"):
            secured.put(f"/v1/kv/{name}/setting", text.encode())
            # The first change comes before a worker has used the client.
            both_workers_return("/pushed", text)
            both_workers_return("/setting", text)
        both_workers_return("/ports", [5432])
        both_workers_return("/loop", False)
        assert len({fence for _, fence in concurrently("/fence")}) == 6

        eventually(lambda: secured.get(passing))
        secured.put(f"/v1/agent/service/deregister/{name}")
        eventually(lambda: name in secured.get("/v1/agent/services"))

        if name in ("uwsgi-master", "uwsgi-lazy", "uvicorn", "gunicorn-gevent"):
            secured.put(f"/v1/agent/service/maintenance/{name}?enable=true")
            old = both_workers_return("/loop", False)
            for pid in old:
                os.kill(pid, signal.SIGHUP if "uwsgi" in name else signal.SIGTERM)
            eventually(lambda: not any(map(psutil.pid_exists, old)))
            both_workers_return("/setting", "three")
            assert f"_service_maintenance:{name}" in secured.get("/v1/agent/checks")
            secured.put(f"/v1/agent/service/maintenance/{name}?enable=false")
            eventually(lambda: secured.get(passing))
        if name == "gunicorn-gevent" and sys.platform == "linux":
            # A shutdown still deregisters the service, so a restart ends this mode.
            secured.put(f"/v1/agent/service/maintenance/{name}?enable=true")
    assert "Traceback" not in "".join(capfd.readouterr())


@pytest.mark.parametrize(
    "app",
    [
        "wsgi",
        pytest.param("asgi -k uvicorn.workers.UvicornWorker", marks=soak_only()),
    ],
)
def test_only_recycling_keeps_maintenance_if_the_master_is_hidden(
    secured, app, tmp_path, monkeypatch
):
    # Like a worker of another user, this one cannot see the descriptors of its master.
    (tmp_path / "gunicorn.conf.py").write_text(
        "import os\n"
        "readlink, master = os.readlink, f'/proc/{os.getpid()}/'\n"
        "os.readlink = lambda path: readlink(str(path).replace(master, '/hidden/'))\n"
    )
    name, port = "hidden", free_port()
    line = f"gunicorn matrix_app:{app} --max-requests 4 --bind 127.0.0.1:PORT"
    monkeypatch.setitem(SERVERS, name, line)

    def pid():
        url = f"http://127.0.0.1:{port}/loop"
        with build_opener(ProxyHandler({})).open(url, timeout=60) as response:
            return json.load(response)[0]

    with running(name, port, tmp_path, secured):
        first = eventually(pid)
        secured.put(f"/v1/agent/service/maintenance/{name}?enable=true")
        eventually(lambda: pid() != first)
        assert f"_service_maintenance:{name}" in secured.get("/v1/agent/checks")


@needs_proc
def test_a_signal_to_all_processes_ends_maintenance(secured, tmp_path, monkeypatch):
    name = "stopped"
    monkeypatch.setitem(SERVERS, name, "gunicorn matrix_app:wsgi --bind 127.0.0.1:PORT")
    with running(name, free_port(), tmp_path, secured) as master:
        eventually(lambda: secured.get(f"/v1/health/checks/{name}"))
        secured.put(f"/v1/agent/service/maintenance/{name}?enable=true")
        master.send_signal(signal.SIGSTOP)  # The worker reacts first.
        os.killpg(master.pid, signal.SIGTERM)
        time.sleep(0.5)
        master.send_signal(signal.SIGCONT)
    assert f"_service_maintenance:{name}" not in secured.get("/v1/agent/checks")
