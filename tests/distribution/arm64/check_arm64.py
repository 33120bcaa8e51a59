"""The arm64 archives and packages work. `pyconsul` without a path is for x86-64."""

import re
import shutil
import subprocess

import pytest
from standalone import zips
from standalone.architectures import ARM64, of_binary
from standalone.common import VERSION, regular_files

from .. import debian, scenarios
from ..roots import DIST, archive, without_glibc

pytestmark = pytest.mark.timeout(1200)

ARM = "/opt/arm"
# The magic is the start of an arm64 ELF header. Since Linux 6.7, a user namespace has
# its own binfmt_misc, so the host's is unaffected. Older kernels deny the mount.
REGISTER_QEMU = r"""
    mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
    gap='\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00'
    printf %s ":arm64:M::\x7fELF$gap\xb7\x00:\xff\xff\xff\xff$gap\xff\xff:$0:PF" \
        > /proc/sys/fs/binfmt_misc/register
    exec "$@"
"""


def unpack(variant, public):
    (public / variant).mkdir()
    command = ["tar", "-C", public / variant, "-xf", archive(variant, ARM64)]
    subprocess.run(command, check=True)
    return public / variant / "pyconsul"


@pytest.fixture(scope="module")
def basic(public):
    return unpack("basic", public)


@pytest.fixture(scope="module")
def full(public):
    return unpack("full", public)


@pytest.fixture
def host(root):
    """A root that runs the programs of both architectures."""
    qemu = root.path("qemu")
    debian.copy_file("qemu-user-static", "bin/qemu-aarch64-static", qemu)
    root.wrapper = ["unshare", "-Urm", "sh", "-ec", REGISTER_QEMU, qemu]
    return root


def add_tree(host, tree):
    subprocess.run(["cp", "-al", tree, host.path(ARM)], check=True)


def add_arm_glibc(host):
    libraries = debian.unpacked("libc6-arm64-cross") / "usr/aarch64-linux-gnu/lib"
    shutil.copytree(libraries, host.path("lib/aarch64-linux-gnu"))
    host.path(ARM64.loader).symlink_to("aarch64-linux-gnu/ld-linux-aarch64.so.1")


def test_the_basic_archive_is_under_30_mb():
    assert archive("basic", ARM64).stat().st_size < 30e6


def test_every_binary_is_for_arm64_and_supports_64_kib_pages(full):
    files = regular_files(full)
    binaries = [path for path in files if path.read_bytes().startswith(b"\x7fELF")]
    assert set(map(of_binary, binaries)) == {ARM64}
    for binary in binaries:
        headers = subprocess.check_output(["readelf", "-lW", binary], text=True)
        segments = re.findall(r"LOAD +(\w+) (\w+) .* (\w+)\n", headers)
        assert segments
        for offset, address, alignment in ([int(n, 16) for n in s] for s in segments):
            assert (address - offset) % 0x10000 == alignment % 0x10000 == 0, binary


def test_a_secure_cluster_has_servers_of_both_architectures(host, basic):
    add_tree(host, basic)
    add_arm_glibc(host)
    host.add_programs("curl dig")
    host.run(f"""
        serve() {{
            $2 agent -config-dir=dc1/server-127.0.0.$1 -data-dir=data/$1 \
                -hcl='performance {{ raft_multiplier = 10 }}' &>> $1.log &
        }}
        api() {{
            curl -fsS -H @headers --cacert $CONSUL_CACERT --cert $CONSUL_CLIENT_CERT \
                --key $CONSUL_CLIENT_KEY "https://127.0.0.$1:8501/v1/$2" "${{@:3}}"
        }}
        has() {{ api $1 $2 | grep -q "$3"; }}
        elect() {{
            has $1 status/leader 127.0.0.$1 && return
            api 1 operator/raft/transfer-leader?id=$(cat data/$1/node-id) -X POST
            sleep 1
            return 1
        }}
        pyconsul secure-init 127.0.0.1 127.0.0.2 127.0.0.3
        serve 1 pyconsul
        serve 2 pyconsul
        serve 3 {ARM}/bin/pyconsul
        arm=$!
        . dc1/keep/env.sh
        echo "X-Consul-Token: $(cat $CONSUL_HTTP_TOKEN_FILE)" > headers
        pyconsul wait -nodes=3 -timeout=15m
        eventually has 1 agent/self amd64
        eventually has 3 agent/self arm64
        grep /lib/aarch64-linux-gnu/libc.so.6 /proc/$arm/maps

        # Each architecture is the leader once, while the other forwards a write.
        for leader in 1 3; do
            eventually elect $leader
            eventually api $((4 - leader)) kv/$leader -X PUT -d from-$leader
            for server in 1 2 3; do
                eventually has $server "kv/$leader?stale&raw" from-$leader
            done
        done
        eventually eval 'dig @127.0.0.3 -p 8600 consul.service.consul | grep 127.0.0.1'

        # The x86-64 build reads the snapshot and the data that the arm64 build wrote.
        eventually api 3 snapshot?stale -o arm.snap
        pyconsul snapshot inspect arm.snap
        kill -KILL $arm
        wait $arm || true
        serve 3 pyconsul
        eventually has 3 'kv/3?stale&raw' from-3
        fails grep Traceback *.log
    """)


@without_glibc
def test_envconsul_runs_as_pid_1(host, basic):
    add_tree(host, basic)
    scenarios.check_pid_1(host, "envconsul", "-prefix=app sh /app", ARM)


@without_glibc
def test_the_watchdog_stops_the_job_of_a_killed_lock_holder(host, basic):
    add_tree(host, basic)
    scenarios.check_watchdog(host, ARM)


@without_glibc
def test_the_full_archive_loads_its_extras_and_renders_a_template(host, full):
    add_tree(host, full)
    host.path("extras.py").write_text(
        "import ctypes, pathlib, sys, bcrypt, obstore, envoy.config.core.v3.base_pb2\n"
        "for library in pathlib.Path(sys.prefix).rglob('*.so'): ctypes.CDLL(library)"
    )
    host.path("in.ctmpl").write_text('{{ key "a" | regexReplaceAll "b+" "-" }}')
    output = host.run(f"""
        {ARM}/runtimes/current/bin/python3-launcher /extras.py
        start_agent
        pyconsul kv put a abbc >&2
        export CONSUL_HTTP_ADDR=localhost:8500
        {ARM}/bin/pyconsul-template -once -template=/in.ctmpl:out
        cat out
    """)
    assert output == "a-c"


def check_package(host, name, install, remove):
    add_arm_glibc(host)
    host.add_administration()
    shutil.copy(DIST / name, host.directory)
    host.run_as_root(f"""
        {install} /{name}
        start_agent
        /usr/bin/pyconsul members | grep alive
        cp /usr/bin/pyconsul /installed
        {remove}
        [ ! -e /opt/pyconsul -a ! -L /usr/bin/pyconsul ]
    """)
    assert of_binary(host.path("installed")) == ARM64


def test_the_deb_is_installed_and_removed(host):
    host.add_dpkg()
    install = "dpkg --add-architecture arm64; dpkg --force-unsafe-io --install"
    remove = "dpkg --purge pyconsul:arm64"
    check_package(host, f"pyconsul_{VERSION}-1_arm64.deb", install, remove)


def test_the_rpm_is_installed_and_removed(host):
    host.add_rpm()
    rpm = "rpm --dbpath /var/lib/rpm --noplugins --nodeps"
    install, remove = f"{rpm} --install --ignorearch", f"{rpm} --erase pyconsul.aarch64"
    check_package(host, f"pyconsul-{VERSION}-1.aarch64.rpm", install, remove)


def test_the_single_file_program_runs_an_agent(host):
    add_arm_glibc(host)
    (path,) = DIST.glob(f"consul/{zips.CONSUL.version(1)}/*_arm64.zip")
    subprocess.run(["unzip", "-q", path, "-d", host.path(ARM)], check=True)
    host.add_programs("curl")
    host.run(f"""
        {ARM}/consul agent -dev > agent.log 2>&1 &
        pyconsul wait -timeout=300s
        curl -fsL localhost:8500/ui/ | grep -F '</html>'
        curl -fs localhost:8500/v1/agent/connect/ca/leaf/web | grep CertPEM
        {ARM}/consul lock job true 2>&1 | fails grep .
    """)
