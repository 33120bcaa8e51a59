"""``pyconsul restart`` upgrades client agents under systemd and traffic."""

import contextlib
import io
import os
import shutil
import subprocess
import zipfile
from pathlib import Path

import pip
import polling
import pytest

from pyconsul import __version__

from . import images, traffic
from .isolation import SCRATCH
from .manual import adapted, code

NEXT = "99.0.0"
UPGRADED = f"Agent restarted: {__version__} -> {NEXT}"
RESTART = "pyconsul restart -config-dir=/etc/pyconsul"
_REINSTALL = "scp pyconsul_*.deb root@$host:new.deb && ssh root@$host dpkg -i new.deb"
_UNIT = "systemctl show -p MainPID -p InvocationID -p ActiveState pyconsul"
_LOOKUPS = """while sleep 0.2; do
    dig +short +tries=1 +time=5 @127.0.0.1 -p 8600 web.service.consul | grep -c ^10
done >> /var/log/lookups"""
# curl reuses its connection, and prints 1 whenever it has needed a new one.
_CONNECTION = """exec curl -s -m 20 -o /dev/null --rate 5/s \\
    -w '%{stderr}%{http_code} %{num_connects}\\n' 'http://127.0.0.1:9191/[1-999999]' \\
    2> /var/log/connection"""
# A start loads this file before web.hcl, and would give it the port of web's sidecar.
_SECOND_SIDECAR = """service {
  name = "api"
  port = 8081
  connect { sidecar_service { check { ttl = "1h", status = "passing" } } }
}"""
_COMMAND = """[Service]
ExecStart=
ExecStart={}/bin/pyconsul agent -config-dir=/etc/pyconsul -data-dir=/var/lib/pyconsul
"""


@pytest.fixture(scope="module")
def next_release():
    """The current build, with another version."""
    tree = Path(os.environ[SCRATCH], "next/pyconsul")
    shutil.copytree(images.ROOT / images.tree("full"), tree, symlinks=True)
    current = tree / "runtimes/current"
    current.resolve().rename(current.with_name(f"{NEXT}-0"))
    current.unlink()
    current.symlink_to(f"{NEXT}-0")
    module = _site_packages(tree) / "pyconsul/__init__.py"
    module.write_text(module.read_text().replace(__version__, NEXT))
    next(module.parent.glob("__pycache__/__init__.*")).unlink()
    return tree


def _site_packages(tree):
    return next(tree.glob("runtimes/current/lib/python3.*/site-packages"))


@contextlib.contextmanager
def undisturbed(dc):
    """No write or lookup fails, and neither systemd nor the catalog sees a change."""

    def view():
        checks = dc.run("""pyconsul watch -type=checks |
            jq -c '.[] | select(.Node | startswith("c")) | [.CheckID, .ModifyIndex]'""")
        return checks, [host.run(_UNIT) for host in dc.clients]

    dc.is_reusable = False
    dc.traffic.settle()
    before = view()
    for host in dc.clients:
        host.write("/etc/lookups.sh", _LOOKUPS)
        host.run("rm -f /var/log/lookups; systemd-run -u lookups sh /etc/lookups.sh")
    yield
    assert traffic.results[-1].tallies[traffic.WRITES].failed == 0
    assert view() == before
    for host in dc.clients:
        assert host.run("sort -u /var/log/lookups; systemctl stop lookups") == "2\n"
        host.run("journalctl -u pyconsul | fails grep -A 30 Traceback")


@contextlib.contextmanager
def open_mesh_connections(dc):
    """Each host keeps one connection through both sidecars, and no request fails."""

    def responses(host):
        return host.path("/var/log/connection").read_text().split("\n")[:-1]

    def await_responses():
        for host in dc.clients:
            count = len(responses(host))
            polling.until(lambda h=host, n=count: len(responses(h)) > n + 10)

    for host in dc.clients:
        host.write("/etc/connection.sh", _CONNECTION)
        host.run(": > /var/log/connection; systemd-run -u open sh /etc/connection.sh")
    await_responses()
    yield
    await_responses()
    for host in dc.clients:
        first, *others = responses(host)
        assert (first, {*others}) == ("200 1", {"200 0"})
        host.run("systemctl stop open")


def test_release_0_10_is_upgraded_in_place_and_returns(dc):
    page, title = "operate/upgrade.md", "Upgrade all client agents"
    allow, install, restart = code(page, title)
    downgrades = "s/--yes/& --allow-downgrades/"
    install = f'eval "$(declare -f install_package | sed "{downgrades}")"\n{install}'
    old = images.package_of(images.FIRST_IN_PLACE)

    def switch_to(package, versions):
        dc.use_package(package)
        dc.run(install)
        envoys = [host.run("systemctl show -P MainPID envoy") for host in dc.clients]
        with (
            undisturbed(dc),
            dc.procedure(page, title, variant=versions),
            open_mesh_connections(dc),
        ):
            output = dc.run(restart)
            assert f"Agent restarted: {versions}" in output, output
            assert "2 node(s): 2 ok" in output, output
        assert envoys == [h.run("systemctl show -P MainPID envoy") for h in dc.clients]

    dc.is_reusable = False
    dc.run(code("use/exec.md", "ACL policy")[0])
    dc.run(allow)
    dc.use_package(old)
    dc.run(install)
    for host in dc.clients:
        with dc.drained(host.name):
            host.run("systemctl restart pyconsul")
        host.write("/etc/pyconsul/api.hcl", _SECOND_SIDECAR)
        host.run("systemctl reload pyconsul")
    switch_to(None, f"0.10.0 -> {__version__}")
    for host in dc.clients:
        # Release 0.10 assigns the automatic ports again.
        host.run("rm /etc/pyconsul/api.hcl; systemctl reload pyconsul")
    switch_to(old, f"{__version__} -> 0.10.0")


def test_the_package_the_archive_and_pip_upgrade_an_agent_in_place(dc, next_release):
    _upgrade_the_packages(dc, next_release)
    _try_a_broken_configuration(dc)
    _upgrade_an_archive_and_a_wheel(dc, next_release)


def _upgrade_the_packages(dc, next_release):
    dc.run(code("use/exec.md", "ACL policy")[0])
    dc.use_package(images.pack(next_release, next_release.parent))
    with (
        undisturbed(dc),
        dc.procedure("operate/upgrade.md", "Upgrade all client agents") as blocks,
    ):
        allow, install, restart = blocks
        dc.run(allow)
        # The test's package has another runtime, but the same package version.
        dc.run(adapted(install, {"install_package $host": _REINSTALL}))
        output = dc.run(restart)
        assert (UPGRADED in output, "2 node(s): 2 ok" in output) == (True, True), output
    for host in dc.clients:
        pid = host.run("systemctl show -P MainPID pyconsul").strip()
        host.run(f"grep -a runtimes/{NEXT} /proc/{pid}/cmdline")


def _try_a_broken_configuration(dc):
    host = dc.hosts["c1"]
    fleet = code("operate/upgrade.md", "Upgrade all client agents")[2]
    with (
        undisturbed(dc),
        dc.procedure("operate/restart.md", "Restart an agent") as (restart,),
    ):
        for settings, reason in (
            ('colour = "red"', "invalid config key colour"),
            ('node_name = "other"', "node_name has changed"),
            ("ports { grpc = 8080 }", "8080: bind: address already in use"),
        ):
            host.write("/etc/pyconsul/z.hcl", settings)
            assert reason in host.run(f"fails {restart}")
        output = dc.run(f"({fleet}) 2>&1 || echo status $?")
        assert ("1 skipped" in output, reason in output) == (True, True), output
        assert output.endswith("status 2\n")
        host.run(f"rm /etc/pyconsul/z.hcl; {restart}")


def _upgrade_an_archive_and_a_wheel(dc, next_release):
    archive, wheel = dc.clients
    trees = images.ROOT / images.tree("full"), next_release
    old, new = (["tar", "-C", tree.parent, "-c", "pyconsul"] for tree in trees)
    archive.run("tar -C /srv -x", subprocess.check_output(old))
    _create_environment(wheel)
    _pip_install(wheel, trees[0], __version__)
    for host, home in ((archive, "/srv/pyconsul"), (wheel, "/srv/venv")):
        path = "/etc/systemd/system/pyconsul.service.d/command.conf"
        host.write(path, _COMMAND.format(home))
        with dc.drained(host.name):
            host.run("systemctl daemon-reload; systemctl restart pyconsul")
    with (
        undisturbed(dc),
        dc.procedure("operate/restart.md", "Restart an agent", variant="archive, pip"),
    ):
        archive.run("tar -C /srv -x", subprocess.check_output(new))
        assert UPGRADED in archive.run(f"/srv/pyconsul/bin/{RESTART}")
        _pip_install(wheel, trees[1], NEXT)
        assert UPGRADED in wheel.run(f"/srv/venv/bin/{RESTART}")


def _create_environment(host):
    """The hosts have no network, so the package supplies Python and the libraries."""
    source = Path(pip.__file__).parents[1]
    host.run(
        """
        runtime=$(realpath /opt/pyconsul/runtimes/current)
        libraries=$(cd $runtime; echo lib/python3.*/site-packages)
        mkdir -p /srv/venv/bin /srv/venv/$libraries
        ln -s $runtime/bin/python3 /srv/venv/bin/python
        echo "home = $runtime/bin" > /srv/venv/pyvenv.cfg
        echo "include-system-site-packages = false" >> /srv/venv/pyvenv.cfg
        ln -s $runtime/$libraries/* /srv/venv/$libraries
        rm /srv/venv/$libraries/pyconsul*
        tar -C /srv/venv/$libraries -x
        """,
        subprocess.check_output(["tar", "-C", source, "-c", "pip"]),
    )


def _pip_install(host, tree, version):
    site, data = _site_packages(tree), io.BytesIO()
    info = f"pyconsul_suite-{version}.dist-info"
    files = {
        "METADATA": f"Metadata-Version: 2.1\nName: pyconsul-suite\nVersion: {version}",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "entry_points.txt": "[console_scripts]\npyconsul = pyconsul.cli.main:program\n",
        "RECORD": "",
    }
    with zipfile.ZipFile(data, "w") as wheel:
        for path in site.glob("pyconsul*/**/*"):
            name = path.relative_to(site).as_posix()
            if path.is_file() and not name.endswith(".pyc") and "dist-info" not in name:
                wheel.write(path, name)
        for name, text in files.items():
            wheel.writestr(f"{info}/{name}", text)
    name = f"pyconsul_suite-{version}-py3-none-any.whl"
    host.write(name, data.getvalue())
    host.run(f"/srv/venv/bin/python -m pip install -U --no-index --no-compile {name}")
