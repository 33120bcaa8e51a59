"""The zips have HashiCorp's layout, and each program runs when it is copied alone."""

import os
import re
import shlex
import shutil
import statistics
import struct
import subprocess
import sys
import zipfile

import pytest
import readme_examples
from scale import scaled, soak_only
from standalone import single_file, zips
from standalone.architectures import native
from standalone.common import COMMANDS, CONSUL_VERSION, ROOT, VERSION, sha256

from . import scenarios
from .check_bare_host import generated_environment
from .roots import DIST, MOUNT, NOBODY

pytestmark = pytest.mark.timeout(300)
RELEASE = f"{CONSUL_VERSION}+py{VERSION}"


@pytest.fixture(scope="module")
def contents(tree):
    return single_file.Contents(tree)


@pytest.fixture(scope="module")
def mirror(contents, tmp_path_factory):
    output = tmp_path_factory.mktemp("mirror")
    for product in zips.PRODUCTS:
        zips.pack(contents, product, output, 1, compress=False)
    zips.write_checksums(output, 1)
    yield output
    shutil.rmtree(output)


@pytest.fixture(scope="module")
def programs(mirror, public):
    """The unpacked programs, with links that give them pyconsul's names."""
    directory = public / "single/bin"
    directory.mkdir(parents=True)
    for product in zips.PRODUCTS:
        (path,) = mirror.glob(f"{product.name}/*/*.zip")
        subprocess.run(["unzip", "-q", path], cwd=directory, check=True)
        if product.command != product.name:
            (directory / product.command).symlink_to(product.name)
    yield directory
    shutil.rmtree(directory.parent)


@pytest.fixture
def root(root, programs):
    root.tree = programs.parent
    return root


@pytest.mark.parametrize("product", zips.PRODUCTS, ids=lambda product: product.name)
def test_an_installer_finds_the_zip_its_checksum_and_the_version(mirror, root, product):
    name, version = product.name, f"{product.original_version}+py{VERSION}"
    path = mirror / name / version / f"{name}_{version}_linux_{native().name}.zip"
    checksums = path.with_name(f"{name}_{version}_SHA256SUMS").read_text()
    assert checksums == f"{sha256(path)}  {path.name}\n"
    with zipfile.ZipFile(path) as archive:
        assert archive.namelist() == [name]
    title = "Consul" if name == "consul" else name
    assert root.run(f"{name} --version").splitlines()[0] == f"{title} v{version}"
    page = (ROOT / "docs/how-to/operate/mirror.md").read_text()
    assert f"`{title} v{version}`" in page.replace("RELEASE", VERSION)


def test_a_rebuild_has_another_version():
    assert zips.CONSUL.version(2) == f"{RELEASE}-2"


def test_only_the_single_file_under_a_foreign_name_has_the_longer_version(root, tree):
    root.path("tree").mkdir()
    link = "ln -s /tree/bin/pyconsul consul; ./consul version"
    usual = root.run(link, "--ro-bind", tree, "/tree")
    assert usual.startswith(f"Consul v{CONSUL_VERSION}\n")
    assert root.run("pyconsul version") == usual
    assert root.run("consul version") == usual.replace(CONSUL_VERSION, RELEASE)


def test_a_copy_includes_the_licences(programs, tree):
    words = ["unzip", "-p", programs / "envconsul", "licenses/components.tsv"]
    expected = (tree / "share/licenses/components.tsv").read_bytes()
    assert subprocess.check_output(words) == expected


def test_the_readme_examples_run_including_the_secure_cluster(root):
    root.add_programs("curl dig mktemp uname")
    readme_examples.check_output(root.run(readme_examples.commands()))


def test_an_unlimited_stack_does_not_allow_deeper_nesting(root):
    scenarios.check_unlimited_stack(root, "consul-template")


USE_LAZY_PARTS = """
    curl -fsL localhost:8500/ui/ | grep -F '</html>'
    curl -fs localhost:8500/v1/agent/connect/ca/leaf/web | grep CertPEM
    curl -fs 'localhost:8500/v1/catalog/nodes?filter=Node+matches+h' | grep host
"""


def test_the_programs_need_no_writable_directory_and_no_standard_input(root):
    root.add_programs("curl")
    root.path("in").write_text('hour={{ sprig_dateInZone "15" 0 "Asia/Tokyo" }}')
    root.last_options = ["--remount-ro", "/tmp", "--remount-ro", "/dev"]
    root.run(f"""
        for directory in / /tmp /dev/shm; do fails touch $directory/file; done
        consul agent -dev <&- >&2 &
        consul wait -timeout=60s
        {USE_LAZY_PARTS}
        consul-template -once -dry -template=/in:/out | grep -x hour=09
    """)


def test_running_programs_survive_a_rename_over_their_file(root):
    root.add_programs("curl")
    root.run(f"""
        cp '{MOUNT}/bin/consul' .
        ./consul agent -dev > agent.log 2>&1 &
        consul wait -timeout=60s
        grep -x consul /proc/$!/comm
        consul lock job 'touch held; until [ -e renamed ]; do sleep 0.1; done' &
        eventually test -e held
        ./consul lock job 'sleep 600 & echo $! > job; wait' 2> lock.log &
        eventually grep -q libpython /proc/$!/maps
        echo 'Another release' > new
        mv new consul
        touch renamed
        {USE_LAZY_PARTS}
        eventually test -s job
        eventually eval 'grep -qa "watchdog[.]py" /proc/[0-9]*/cmdline'
        kill -KILL $!
        eventually test ! -e /proc/$(cat job)
    """)


@soak_only()
def test_a_tool_as_pid_1_restarts_reaps_and_stops_its_child(root):
    scenarios.check_pid_1(root, "envconsul", "-prefix=app sh /app")


@pytest.mark.parametrize("seed", range(scaled(1, 10)))
def test_the_childs_environment_arrives_untouched(root, seed):
    given = sorted(map("=".join, generated_environment(seed).items()))
    root.path("template.hcl").write_text("""
        template { contents = "text", destination = "/tmp/out" }
        exec { command = ["/bin/cp", "/proc/self/environ", "seen"] }
    """)
    output = root.run(f"""
        env -i {shlex.join(given)} '{MOUNT}/bin/consul-template' -config=/template.hcl
        cat seen
    """)
    seen = [item for item in output.split("\0")[:-1] if not item.startswith("CONSUL_")]
    assert sorted(seen) == given


def test_a_program_that_cannot_start_says_why(root):
    root.add_programs("truncate")
    output = root.run(f"""
        cp '{MOUNT}/bin/consul' .
        (ulimit -f 1; fails ./consul version 2>&1)
        truncate --size=-1000 consul
        fails ./consul version 2>&1
    """)
    no_memory_file, truncated = output.splitlines()
    assert "install pyconsul's archive or package instead" in no_memory_file
    assert "truncated" in truncated


def run_python(root, contents, code, prefix=""):
    """Run code in a program that differs from ``consul`` only in its entry point."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(COMMANDS, "console", "code:interact")
        root.path("console").write_bytes(contents.program("console", ""))
    root.path("console").chmod(0o755)
    root.path("code.py").write_text(code + "\nprint('Finished')")
    line = "exec(open('/code.py').read())"
    output = root.run(f"echo {shlex.quote(line)} | {prefix} /console 2>&1")
    assert "Finished" in output, output


def test_no_module_comes_from_the_host(root, contents):
    root.path("app/lib/python3.14/extra.py").touch()
    root.path("app/bin/python._pth").write_text("/app/lib/python3.14\nimport site\n")
    root.path("app/pyvenv.cfg").write_text("home = /app/bin\n")
    variables = """
        PYTHONPATH=/app/lib/python3.14 PYTHONHOME=/app PYTHONEXECUTABLE=/app/bin/python
    """
    code = """
import importlib.util, sys
assert (sys.path, sys.executable) == ([], "/proc/self/exe"), sys.path
assert "site" not in sys.modules and sys.prefix != "/app"
sys.path.append("/app/lib/python3.14")
assert importlib.util.find_spec("extra") is None
"""
    run_python(root, contents, code, variables.strip())
    root.path("script.py").write_text("print('It ran')")
    output = root.run("consul -I -S /script.py 2>&1 || true")
    assert output.startswith("Invalid flags")


def test_the_included_cas_are_used_on_a_host_without_any(root, contents):
    code = """
import os
from pyconsul_support.outbound import tls_context
assert tls_context().cert_store_stats()["x509_ca"] > 50
assert not os.listdir("/tmp")
"""
    run_python(root, contents, code)


@soak_only()
def test_the_full_variant_can_import_everything_and_find_its_data(root):
    code = """
import importlib, pkgutil
import bcrypt, boto3, obstore, uvloop, watchfiles, yaml._yaml
import _bz2, _ctypes, _decimal, _lzma, pyexpat
from google.protobuf.internal import api_implementation

assert api_implementation.Type() == "upb"
for top in pkgutil.iter_modules(["/proc/self/exe"]):
    if top.name.startswith("pyconsul"):
        path = importlib.import_module(top.name).__path__
        for _, name, _ in pkgutil.walk_packages(path, f"{top.name}."):
            if not any(word in name for word in ("windows", "__main__", "testing")):
                importlib.import_module(name)

from pyconsul.agent.xds.protobuf import MESSAGE_TYPES
MESSAGE_TYPES.FindMessageTypeByName("envoy.extensions.filters.http.lua.v3.Lua")

keys = {"aws_access_key_id": "id", "aws_secret_access_key": "secret"}
for service in ("ec2", "sts"):
    client = boto3.client(service, region_name="eu-west-1", **keys)
assert "Signature" in client.generate_presigned_url("get_caller_identity")
"""
    run_python(root, single_file.Contents(DIST / "full/pyconsul"), code)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_setcap_works_or_the_error_says_what_to_use(programs, tree, public):
    net_bind_service = struct.pack("<5I", 0x2000001, 1 << 10, 0, 0, 0).hex()
    # The temporary directory could be mounted with nosuid, which ignores capabilities.
    (public / "capable").mkdir()
    script = f"""
        ip link set lo up
        mount -t tmpfs capable capable
        cd capable
        mkdir bin
        cp {programs}/consul {tree}/bin/pyconsul bin
        ln -s {tree}/runtimes .
        for file in bin/*; do
            {sys.executable} -c "import os; os.setxattr('$file', \
                'security.capability', bytes.fromhex('{net_bind_service}'))"
        done
        nobody='setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups'
        $nobody bin/pyconsul agent -dev -dns-port=53 2>&1 || true
        $nobody bin/consul agent -dev -dns-port=53 >&2 &
        $nobody bin/consul wait -timeout=60s
        dig +short @127.0.0.1 consul.service.consul
        curl -fs localhost:8500/v1/agent/metrics localhost:8500/v1/agent/host >&2
        _PYTHON_SYSCONFIGDATA_NAME=this $nobody bin/consul lock job \\
            'env; grep CapPrm /proc/self/status'
    """
    words = ["unshare", "--mount-proc", "--net", "--pid", "--kill-child", "sh", "-ec"]
    environ = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
    done = subprocess.run(
        [*words, script], cwd=public, env=environ, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert "bind: permission denied. Ports below 1024" in done.stdout
    assert "AmbientCapabilities=CAP_NET_BIND_SERVICE" in done.stdout
    assert "\n127.0.0.1\n" in done.stdout
    assert "CapPrm:\t0000000000000000" in done.stdout
    assert "_PYTHON" not in done.stdout
    assert not re.search("watchdog|Traceback", done.stderr)


def cpu_ms(words):
    child = subprocess.Popen(words, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = status
    assert status == 0
    return (usage.ru_utime + usage.ru_stime) * 1000


@soak_only()
@pytest.mark.parametrize("product", zips.PRODUCTS, ids=lambda product: product.name)
def test_a_start_takes_at_most_50_ms_more_than_with_the_archive(
    programs, tree, product
):
    both = (programs / product.name, tree / "bin" / product.command)
    pairs = [[cpu_ms([path, "-version"]) for path in both] for _ in range(15)]
    assert statistics.median(single - archive for single, archive in pairs) < 50
