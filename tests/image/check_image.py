"""Build the container image and run agents from it. `make test-image` runs this file.

No container engine or image registry is needed. debootstrap creates a Debian 13 base
image, which is kept in build/, and buildah builds and runs the image with
chroot isolation. Each container has its own file system and network namespace, and
takes its user, environment, entrypoint and health check from the built image.

It needs root, buildah, debootstrap, iproute2 and micromamba.
"""

import contextlib
import functools
import json
import os
import shutil
import signal
import ssl
import subprocess
import time
from pathlib import Path

import polling
import pytest
from cluster import Namespaces

ROOT = Path(__file__).parents[2]
PYTHON = "python=3.15"
BASE = ROOT / "build" / f"image-base-{PYTHON.replace('=', '')}"
CA_BUNDLE = "/etc/ssl/host-ca-bundle.pem"
ISOLATION = ["--isolation=chroot", "--network=host"]
USER = 1000
WAIT_S = 120
NOT_LEFT = 1
"""As in Consul, the exit status of a server that stops without leaving the cluster."""


def output(*command):
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, (command, done.stdout[-4000:], done.stderr[-4000:])
    return done.stdout.strip()


def create_base():
    partial = BASE.with_suffix(".partial")
    partial.mkdir(parents=True, exist_ok=True)
    packages = "--include=ca-certificates"
    output("debootstrap", "--variant=minbase", packages, "trixie", partial)
    for package in (partial / "var/cache/apt/archives").glob("*.deb"):
        package.unlink()
    # Debian 13's own Python is too old.
    output(
        "micromamba", "create", "--yes", "--channel=conda-forge", "--always-copy",
        f"--prefix={partial}/opt/python", "--relocate-prefix=/opt/python", PYTHON,
    )  # fmt: skip
    (partial / "usr/local/bin/python3").symlink_to("/opt/python/bin/python3")
    partial.rename(BASE)


class Image:
    """The image, built in a storage directory of its own."""

    def __init__(self, storage):
        self.buildah = ["buildah", f"--root={storage}/root", f"--runroot={storage}/run"]

    def call(self, *words):
        return output(*self.buildah, *words)

    def build(self):
        base = self.call("from", "scratch")
        self.call("add", base, BASE, "/")
        # pip trusts the host's CAs, which a proxy for the package index can require.
        self.call("add", base, ssl.get_default_verify_paths().cafile, CA_BUNDLE)
        path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
        self.call("config", f"--env={path}", f"--env=PIP_CERT={CA_BUNDLE}", base)
        self.call("commit", "--rm", base, "localhost/base")
        self.call(
            "build", *ISOLATION, "--format=docker", "--pull-never",
            "--build-arg=BASE_IMAGE=localhost/base", "--tag=localhost/pyconsul",
            f"--file={ROOT}/contrib/docker/Dockerfile", ROOT,
        )  # fmt: skip
        inspected = json.loads(self.call("inspect", "localhost/pyconsul"))
        self.config = inspected["Docker"]["config"]


class Container:
    """A container with the interface eth0, and a host directory at ``/host``.

    ``/consul/data`` is the image's own volume. If a directory is also mounted there,
    buildah 1.28 chooses between the two at random.
    """

    def __init__(self, image, network, number, directory):
        self.image = image
        self.address, self.enter = network.add(number)
        # buildah cannot run two commands in one container, so `exec` uses a second.
        self.main, self.sidecar = (
            image.call("from", "--pull-never", "localhost/pyconsul") for _ in range(2)
        )
        self.host = directory / f"host-{number}"
        self.host.mkdir(0o700)
        os.chown(self.host, USER, USER)
        self.options = [f"--volume={self.host}:/host"]
        self.log = directory / f"log-{number}"
        self.log.touch()
        self.process = None

    def mount(self, directory, target):
        output("chown", "-R", f"{USER}:{USER}", directory)
        self.options.append(f"--volume={directory}:{target}:ro")

    def _command(self, name, words):
        run = [*self.enter, *self.image.buildah, "run", *ISOLATION, *self.options]
        return [*run, name, "--", *words]

    def start(self, *words):
        """Do what `docker run IMAGE WORDS` does."""
        config = self.image.config
        words = [*config["Entrypoint"], *(words or config["Cmd"])]
        command = self._command(self.main, words)
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def exec(self, *words):
        """Do what `docker exec` does."""
        return subprocess.run(
            self._command(self.sidecar, words),
            capture_output=True,
            text=True,
            check=False,
        )

    def data_files(self):
        """List the data volume of a stopped container."""
        return output(*self._command(self.main, ["ls", "/consul/data"])).split()

    def until(self, *words):
        """Repeat a command until it succeeds, and return its output."""
        for _ in polling.attempts(WAIT_S, 1):
            if not (done := self.exec(*words)).returncode:
                return done.stdout.strip()
            if self._has_exited():
                break
        raise AssertionError((words, done.stderr, self.log.read_text()))

    def _has_exited(self):
        return self.process is not None and self.process.poll() is not None

    @property
    def health_check(self):
        kind, *words = self.image.config["Healthcheck"]["Test"]
        assert kind == "CMD"
        return words

    def _agent(self):
        """Return the ID of the agent's process, which runs as the image's user."""
        pids = output("ip", "netns", "pids", self.enter[-1]).split()
        program = b"/opt/pyconsul/bin/pyconsul\0agent\0"
        (pid,) = [n for n in pids if program in Path(f"/proc/{n}/cmdline").read_bytes()]
        assert os.stat(f"/proc/{pid}").st_uid == USER
        return int(pid)

    def stop(self):
        """Send the image's stop signal, and return the exit status."""
        os.kill(self._agent(), signal.Signals[self.image.config["StopSignal"]])
        return self.process.wait(WAIT_S)

    def close(self):
        if self.process is not None and self.process.poll() is None:
            for pid in output("ip", "netns", "pids", self.enter[-1]).split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            self.process.wait()


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    needed = "buildah", "debootstrap", "ip", "micromamba"
    missing = [one for one in needed if not shutil.which(one)]
    if missing or os.geteuid():
        pytest.fail("It needs root, buildah, debootstrap, iproute2 and micromamba.")
    if not BASE.exists():
        create_base()
    storage = tmp_path_factory.mktemp("storage")
    image = Image(storage)
    try:
        image.build()
        yield image
    finally:
        image.call("rm", "--all")
        image.call("rmi", "--all")


@pytest.fixture
def container(image, tmp_path):
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(contextlib.closing(Namespaces()))
        yield lambda number: stack.enter_context(
            contextlib.closing(Container(image, network, number, tmp_path))
        )


def test_the_default_command_serves_other_hosts_as_an_unprivileged_user(container):
    agent, other = container(1), container(2)
    assert agent.exec("id", "-u").stdout == f"{USER}\n"
    assert agent.exec(*agent.health_check).returncode == 1
    agent.start()
    agent.until(*agent.health_check)
    leader = (
        "curl -fsS http://localhost:8500/v1/status/leader | jq -er 'select(.!=\"\")'"
    )
    assert agent.until("sh", "-c", leader) == "127.0.0.1:8300"
    page = other.exec("curl", "-fsSL", f"http://{agent.address}:8500/ui/")
    assert "<html" in page.stdout, page.stderr
    entrypoint = agent.image.config["Entrypoint"]
    assert agent.exec("consul", "kv", "put", "a", "b").returncode == 0
    assert agent.exec(*entrypoint, "kv", "get", "a").stdout == "b\n"
    for tool in ("pyconsul-template", "envconsul", "pyconsul-replicate"):
        assert agent.exec(*entrypoint, tool, "-version").returncode == 0
    assert agent.stop() == NOT_LEFT
    assert agent.exec(*agent.health_check).returncode == 1


def test_a_start_compiles_no_module(container):
    program = "import asyncio, httpx, pyconsul.cli.main"
    host = container(1)
    done = host.exec("python", "-v", "-c", program)
    assert done.returncode == 0, done.stderr[-4000:]
    loaded = [x for x in done.stderr.splitlines() if x.startswith("# code object from")]
    assert any("asyncio" in line for line in loaded)
    assert [line for line in loaded if ".pyc" not in line] == []
    # The fifth byte is 3 if a hash validates the file, instead of a modification time.
    flags = "import sys; print({open(x, 'rb').read(5)[4] for x in sys.argv[1:]})"
    files = [line.split("'")[1] for line in loaded]
    assert host.exec("python", "-c", flags, *files).stdout == "{3}\n"


def test_the_variables_of_the_official_image_configure_a_server(container):
    agent, other = container(1), container(2)
    local = {"server": True, "bootstrap": True, "datacenter": "shops"}
    agent.options += [
        "--env=CONSUL_BIND_INTERFACE=eth0",
        "--env=CONSUL_CLIENT_INTERFACE=eth0",
        "--env=CONSUL_DATA_DIR=/host",
        f"--env=CONSUL_LOCAL_CONFIG={json.dumps(local)}",
    ]
    agent.start("consul", "agent")
    assert agent.until(*agent.health_check) == "shops"
    members = other.exec("consul", "members", f"-http-addr={agent.address}:8500")
    assert f"{agent.address}:8301" in members.stdout, members.stderr
    assert (agent.host / "raft").is_dir()
    assert agent.stop() == NOT_LEFT


def test_a_secure_init_cluster_denies_strangers_and_keeps_its_data(container):
    *servers, client, admin = [container(number) for number in range(1, 6)]
    agents = [*servers, client]
    addresses = [one.address for one in servers]
    init = ["secure-init", "-dir=/host/dc1", *addresses]
    done = admin.exec(*admin.image.config["Entrypoint"], *init)
    assert done.returncode == 0, done.stderr
    for one in agents:
        name = "client" if one is client else f"server-{one.address}"
        one.mount(admin.host / "dc1" / name, "/consul/config")

    def start():
        for one in agents:
            one.start("agent", f"-node=node-{one.address[-1]}", "-retry-interval=1s")
        for one in agents:
            assert one.until(*one.health_check) == "dc1"

    def administer(command):
        # Only the administrator's container has the bootstrap token.
        script = f". /host/dc1/keep/env.sh && {command}"
        return admin.until("sh", "-c", script)

    start()
    administer("consul kv put secret value")
    administer("test $(consul members | grep -c alive) = 4")
    administer("test $(consul operator raft list-peers | grep -c true) = 3")
    for one in agents:
        denied = one.exec("consul", "kv", "put", "secret", "other")
        assert "Permission denied" in denied.stderr
    url = f"https://{addresses[0]}:8501/v1/status/leader"
    assert client.exec("curl", "-fk", url).returncode in (35, 52, 55, 56)

    assert client.stop() == 0
    assert [one.stop() for one in servers] == [NOT_LEFT] * 3
    assert all("raft" in one.data_files() for one in servers)
    start()
    assert administer("consul kv get secret") == "value"


class Pod:
    """Runs the image as HashiCorp's chart does: as PID 1, user 100, and read-only."""

    def __init__(self, image, log):
        self.root = image.call("mount", image.call("from", "localhost/pyconsul"))
        self.environment = dict(one.split("=", 1) for one in image.config["Env"])
        self.log = log
        self.process = None

    def start(self, command):
        script = f"""
            cd {self.root}; ip link set lo up; mount --bind -o ro . .; cd "$PWD"
            mount -t proc none proc; mount --rbind /dev dev
            for path in tmp consul/data; do mount -t tmpfs none $path; done
            exec chroot --userspec=100:1000 . docker-entrypoint.sh {command}
        """
        unshare = [
            "unshare",
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "sh",
            "-ec",
        ]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*unshare, script], env=self.environment, stdout=log, stderr=log
            )

    @functools.cached_property
    def pid(self):
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        return int(polling.eventually(children.read_text))

    def command(self, *words):
        enter = ["nsenter", f"--target={self.pid}", "--all", "--root", "--wd"]
        return [*enter, "--setuid=100", "--setgid=1000", *words]

    def wait_for_log(self, text):
        polling.until(lambda: text in self.log.read_text(), self.log.read_text)

    def stop(self, number):
        os.kill(self.pid, number)
        return self.process.wait(WAIT_S)


@pytest.fixture
def pod(image, tmp_path):
    pod = Pod(image, tmp_path / "log")
    yield pod
    if pod.process is not None:
        pod.process.kill()
        pod.process.wait()


@pytest.mark.parametrize("delay_s", [0, 0.05, 0.2, 0.5])
def test_an_early_sigterm_stops_pid_1(pod, delay_s):
    pod.start("consul agent -server -bootstrap -bind=127.0.0.1")
    command_line = Path(f"/proc/{pod.pid}/cmdline")
    for _ in polling.attempts(WAIT_S, 0.001):
        if b"/pyconsul\0agent\0" in command_line.read_bytes():
            break
    time.sleep(delay_s)
    assert pod.stop(signal.SIGTERM) in (128 + signal.SIGTERM, NOT_LEFT)


def test_pid_1_reloads_restarts_in_place_and_leaves(pod):
    pod.start("consul agent -bind=127.0.0.1 -retry-join=127.0.0.2 -retry-interval=1s")
    pod.wait_for_log("Consul agent running!")
    server = ["agent", "-dev", "-node=server", "-bind=127.0.0.2", "-client=127.0.0.2"]
    with subprocess.Popen(
        pod.command("/bin/consul", *server), stdout=subprocess.DEVNULL
    ):
        try:
            output(*pod.command("/bin/consul", "wait"))
            assert "Read-only" in output(*pod.command("sh", "-c", "touch /a 2>&1; :"))
            os.kill(pod.pid, signal.SIGHUP)
            pod.wait_for_log("Caught: signal=hangup")
            output(*pod.command("/bin/consul", "restart"))
            pod.wait_for_log("Restart complete")
            assert pod.stop(signal.SIGTERM) == 0
        finally:
            pod.process.kill()


def test_pid_1_passes_on_the_exit_status(pod):
    pod.start("sh -c 'echo text > members.txt && exit 7'")
    assert pod.process.wait(WAIT_S) == 7
