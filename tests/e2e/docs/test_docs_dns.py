"""Resolvers with the files of ``docs/how-to/use/dns.md``, in a network of their own."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from cluster import Namespaces
from typed_docs import blocks, typed

pytestmark = pytest.mark.skipif(
    not Namespaces.possible(), reason="may not make network namespaces"
)

AGENT = """
pyconsul agent -dev > agent.log &
until_ok pyconsul operator raft list-peers
pyconsul services register -name=web -port=8080 -address=10.1.2.3
"""
ASK = """
until_ok sh -c 'dig @{address} web.service.consul +short | grep -x 10.1.2.3'
dig @{address} web.service.consul +short
dig @{address} web.service.consul SRV +short
dig @{address} -x 10.1.2.3 +short
dig @{address} nobody.service.consul | grep -o NXDOMAIN
"""
PLACES = f"{os.environ['PATH']}:/usr/sbin:/usr/lib/systemd:/lib/systemd"


def program(name: str) -> str:
    found = shutil.which(name, path=PLACES)
    if found is None:
        pytest.skip(f"{name} is not installed")
    return found


def write_file(folder: Path, path: str) -> None:
    """Save the file of the manual that belongs at ``path``, as ``consul.conf``."""
    texts = (text for _, text in blocks("docs/how-to/use/dns.md"))
    (text,) = (text for text in texts if text.startswith(f"# {path}\n"))
    (folder / "consul.conf").write_text(text)


def finds_the_service(folder: Path, resolver: str, address: str = "127.0.0.1") -> None:
    done = typed(folder, AGENT + resolver + ASK.format(address=address))
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert done.stdout.splitlines()[1:] == [
        "10.1.2.3",
        "1 1 8080 0a010203.addr.dc1.consul.",
        "web.service.dc1.consul.",
        "NXDOMAIN",
    ]


def test_dnsmasq(tmp_path: Path) -> None:
    dnsmasq = program("dnsmasq")
    write_file(tmp_path, "/etc/dnsmasq.d/consul.conf")
    options = "--no-resolv --no-hosts --user=root --listen-address=127.0.0.1"
    finds_the_service(
        tmp_path, f"{dnsmasq} -k -C consul.conf {options} --bind-interfaces &\n"
    )


def test_unbound(tmp_path: Path) -> None:
    unbound = program("unbound")
    write_file(tmp_path, "/etc/unbound/unbound.conf.d/consul.conf")
    (tmp_path / "unbound.conf").write_text(
        'server:\n  username: ""\n  chroot: ""\n  pidfile: ""\n  use-syslog: no\n'
        f'  directory: "{tmp_path}"\n  interface: 127.0.0.1\ninclude: "consul.conf"\n'
    )
    finds_the_service(tmp_path, f"{unbound} -d -c unbound.conf 2> unbound.log &\n")


def test_systemd_resolved(tmp_path: Path) -> None:
    resolved = program("systemd-resolved")
    write_file(tmp_path, "/etc/systemd/resolved.conf.d/consul.conf")
    # Its user, its folders and a network that is up, for this process alone.
    start = f"""
        ip link add up0 type veth peer name up1
        ip address add 10.9.9.9/24 dev up0
        ip link set up0 up; ip link set up1 up
        for table in passwd group; do cp /etc/$table .; done
        grep -q ^systemd-resolve: passwd ||
          echo 'systemd-resolve:x:991:991::/:/bin/false' >> passwd
        grep -q ^systemd-resolve: group || echo 'systemd-resolve:x:991:' >> group
        unshare --mount sh -c '
          mount --bind passwd /etc/passwd; mount --bind group /etc/group
          mount -t tmpfs none /run
          mkdir -p /run/systemd/resolved.conf.d
          cp consul.conf /run/systemd/resolved.conf.d
          exec {resolved}' 2> resolved.log &
    """
    finds_the_service(tmp_path, start, "127.0.0.53")
