"""Hosts are restarted, rebooted, rolled back and upgraded under traffic."""

import pytest

from pyconsul import __version__

from . import images
from .manual import code, quoted

PAGE = "operate/host-maintenance.md"
VERSION = "journalctl -u pyconsul | grep -o 'pyconsul: version=[0-9.]*' | tail -n 1"


def versions(dc):
    return {line.strip().partition("=")[2] for line in dc.on_each(VERSION).values()}


def test_restart_all_agents(dc):
    invocation = "systemctl show -P InvocationID pyconsul"
    before = dc.on_each(invocation)
    with dc.procedure(
        "operate/host-maintenance.md", "Distribute changed files"
    ) as both:
        dc.run("".join(both))
    assert not before.items() & dc.on_each(invocation).items()


def test_a_loop_leaves_a_host_in_maintenance_mode_alone(dc):
    dc.run("maint 10.0.0.11 -enable")
    output = dc.run("""
        pyconsul() { command pyconsul "$@" $([ $1 != wait ] || echo -timeout=1s); }
        eventually 'fails pyconsul wait -node=c1'
        fails drain 10.0.0.11
        maint 10.0.0.11 -disable
    """)
    assert output.count("_node_maintenance on the node c1 is critical") == 2


def test_add_and_remove_the_sandbox(dc):
    with dc.procedure("operate/systemd.md", "The strict sandbox") as blocks:
        for block, expected in zip(blocks, ("strict", "no"), strict=True):
            with dc.drained("s3") as host:
                host.run(block)
            assert (
                host.run("systemctl show -P ProtectSystem pyconsul").strip() == expected
            )


def test_move_the_data_to_another_disk(dc):
    before = dc.node_ids()
    move = dc.procedure("operate/replace-hardware.md", "Move the data to another disk")
    with move as (block,), dc.drained("s2") as host:
        host.run(block)
    host.run("[ ! -e /var/lib/pyconsul/node-id ]")
    assert dc.node_ids() == before


def test_reboot_all_hosts(dc):
    before = dc.node_ids()
    dc.on_each("touch /run/before-reboot")
    with dc.procedure(PAGE, "Reboot all hosts") as (loop,):
        dc.run(loop)
    dc.on_each("[ ! -e /run/before-reboot ]")
    assert dc.node_ids() == before
    dc.check_units()


@pytest.mark.parametrize("version", images.ROLLBACK_VERSIONS)
def test_roll_back_the_package_and_upgrade_again(dc, version):
    before, release = dc.node_ids(), tuple(map(int, version.split(".")))
    check = quoted(PAGE, "Roll back the package", "journalctl")
    assert not any(dc.on_each(f"{check} || [ $? = 1 ]").values())
    dc.use_package(images.package_of(version))
    with dc.procedure(PAGE, "Roll back the package") as (loop,):
        if release <= (0, 9):
            dc.run(code("../../UPGRADING-OLDER.md", "Roll back to 0.9")[0])
        if release <= (0, 8):
            dc.run(code("../../UPGRADING-OLDER.md", "Roll back to 0.8")[0])
        if version == "0.5":
            dc.run(code("../../UPGRADING-OLDER.md", "Roll back to 0.5")[0])
        dc.run(loop)
    assert versions(dc) == {f"{version}.0"}
    dc.use_package()
    with dc.procedure(PAGE, "Upgrade the package") as (loop,):
        dc.run(loop)
    assert versions(dc) == {__version__}
    assert dc.node_ids() == before
    dc.check_units()


def test_the_cluster_returns_from_a_power_cut_with_the_clients_first(dc):
    before = dc.node_ids()
    page = "operate/outage-recovery.md"
    with dc.procedure(page, "After a power cut", harm={"failed requests"}):
        for name in before:
            dc.hosts[name].cut_power()
        for host in dc.clients:
            host.boot()
        dc.hosts["c1"].run("""
            status() { systemctl show -P StatusText pyconsul; }
            eventually 'status | grep "waiting for a certificate"'
            systemctl show -P NRestarts pyconsul | grep -x 0
        """)
        for name in reversed(dc.servers):
            dc.hosts[name].boot()
    assert dc.node_ids() == before
    dc.check_units()
    dc.check_doctor()


def test_the_tools_stop_cleanly(dc):
    dc.on_each("""
        units=$(systemctl -q --plain list-units 'envconsul@*' 'pyconsul-*' |
            cut -d ' ' -f 1)
        for unit in $units; do systemctl stop $unit; done
        systemctl --failed --no-legend | fails grep .
        fails curl -s 127.0.0.1:8080
        for unit in $units; do systemctl start $unit; done
    """)
