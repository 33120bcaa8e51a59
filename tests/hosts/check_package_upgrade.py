"""An upgrade from version 0.4 keeps each agent's data directory and sandbox."""

import re
import subprocess

import pytest
from typed_docs import ROOT

from pyconsul import __version__

from . import images
from .datacenter import Datacenter
from .manual import code, hardware, maintenance, set_up, systemd

SANDBOX = """systemctl show pyconsul | grep -E \
    '^(Protect|Private|Restrict|SystemCall|Capab|Ambient|NoNew|Lock|UMask|KillMode)'"""
DATA_DIR = """
    readlink /proc/$(systemctl show -P MainPID pyconsul)/fd/* | grep agent.lock
"""


@pytest.fixture(scope="module")
def dc(boot):
    return Datacenter(boot, images.previous_package())


def test_a_rolling_upgrade_changes_no_directory_and_no_sandbox(dc, package):
    dc.run(set_up("Start the agents") + "pyconsul kv put kept saved")
    # The old unit ignores these directories. One is missing, and one is outdated.
    for name in ("s1", "c1"):
        dc.hosts[name].write("/etc/pyconsul/storage.hcl", 'data_dir = "/srv/pyconsul"')
    dc.hosts["c1"].run("cp -a /var/lib/pyconsul /srv")
    dc.hosts["c2"].write(
        "/etc/systemd/system/pyconsul.service.d/00-local.conf",
        "[Service]\nProtectHome=false\n",
    )
    dc.hosts["c2"].run("systemctl daemon-reload")
    dc.hosts["s3"].run("""
        grep -v ^Protect /lib/systemd/system/pyconsul.service \
            > /etc/systemd/system/pyconsul.service
        systemctl daemon-reload
    """)
    before = dc.node_ids(), dc.on_each(SANDBOX + DATA_DIR)
    assert "ProtectSystem=strict" in before[1]["s1"]

    dc.use_package(package)
    dc.run("dpkg -i pyconsul_*.deb")
    dc.run(*maintenance("Upgrade the package"))

    dc.on_each(f"journalctl -u pyconsul | grep 'pyconsul: version={__version__}'")
    assert (dc.node_ids(), dc.on_each(SANDBOX + DATA_DIR)) == before
    assert dc.run("pyconsul kv get kept") == "saved\n"
    dc.hosts["s1"].run("journalctl -p warning | grep 'data_dir .* is not used'")


def test_the_data_can_be_moved_in_the_sandbox(dc):
    before = dc.node_ids()
    dc.hosts["s1"].run(*hardware("Move the data to another disk"))
    assert dc.hosts["s1"].run(DATA_DIR) == "/srv/pyconsul/agent.lock\n"
    assert dc.node_ids() == before


def test_an_older_configuration_can_get_a_recovery_token(dc):
    host = dc.hosts["c2"]
    local, add_token = maintenance("Administer the local agent")
    reload = local.splitlines()[-1]
    assert "Set acl.tokens.agent_recovery" in host.run(f"fails {reload}")
    assert "Node: c2 at" in host.run(f"{add_token}eventually '{reload}'")


def test_the_next_upgrade_does_not_restore_a_removed_sandbox(dc, package):
    host = dc.hosts["c2"]
    host.upload(package)
    host.run(systemd("The strict sandbox")[1] + "dpkg -i pyconsul_*.deb")
    assert "ProtectSystem=no" in host.run(SANDBOX)


def test_a_rollback_and_another_upgrade_keep_the_units_and_the_data(dc, package):
    """Continues with the moved data of s1, and without a sandbox on c2."""
    client = dc.hosts["c2"]
    settings = 'prefix { path = "app" } exec { command = "sleep 900" }'
    client.write("/etc/envconsul/nobody.hcl", settings)
    token = dc.run("cat shops/keep/management.token")
    client.write("/etc/envconsul/nobody.env", f"CONSUL_HTTP_TOKEN={token}")
    client.run("systemctl enable --now envconsul@nobody")
    before = dc.node_ids(), dc.on_each(SANDBOX + DATA_DIR)
    two_hosts = "servers=10.0.0.1 clients=10.0.0.12\n"
    keep, delete = code("../../UPGRADING-OLDER.md", "Roll back to 0.4")
    steps = {
        images.previous_package(): keep + maintenance("Roll back the package")[0],
        package: maintenance("Upgrade the package")[0] + delete,
    }
    for deb, script in steps.items():
        dc.use_package(deb)
        dc.run(two_hosts + script)
        client.run(f"""
            dpkg-query -W pyconsul | grep {deb.name.split("_")[1]}
            systemctl restart envconsul@nobody
            systemctl show -P Wants multi-user.target | grep envconsul@nobody
        """)
        assert (dc.node_ids(), dc.on_each(SANDBOX + DATA_DIR)) == before
    client.run("[ ! -e /etc/systemd/system/pyconsul.service ]")


def test_an_archive_keeps_its_sandbox_with_the_commands_of_either_release(boot):
    def old(path):
        words = ["git", "show", f"{images.PREVIOUS}:{path}"]
        return subprocess.check_output(words, cwd=ROOT, text=True)

    host, page = boot("archive", "10.0.0.20"), "docs/how-to/operate/upgrade.md"
    tar = subprocess.check_output(["tar", "-C", ROOT / "dist/basic", "-c", "pyconsul"])
    host.write("archive.tar", tar)
    host.write("/etc/systemd/system/envconsul@.service", "# Another program")
    host.run("tar -C /opt -xf archive.tar\n" + systemd("Install the units")[0])
    assert "ProtectSystem=no" in host.run(SANDBOX)
    for text in (old(page), (ROOT / page).read_text("utf-8")):
        unit = old("contrib/systemd/pyconsul.service")
        host.write("/etc/systemd/system/pyconsul.service", unit)
        before = host.run(f"systemctl daemon-reload; {SANDBOX}")
        host.run(re.search(r"(?m)^    tar -C .*\n((?:    .*\n)+)", text)[1])
        assert host.run(SANDBOX) == before
        host.run("systemctl show -P ExecStart pyconsul | grep default-data-dir")
    host.run("grep Another /etc/systemd/system/envconsul@.service")
