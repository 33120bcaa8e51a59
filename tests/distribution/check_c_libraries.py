"""The launcher prefers the host's glibc, and otherwise uses the bundled one."""

import re

import pytest
from scale import soak_only
from standalone.architectures import native
from standalone.common import ROOT, VERSION

from . import debian
from .roots import DIST, MOUNT, without_glibc

pytestmark = pytest.mark.timeout(300)


def uses_the_bundled_glibc(root, variables=""):
    root.path("in.ctmpl").write_text('{{ file "/proc/self/maps" }}')
    maps = root.run(f"{variables} pyconsul-template -once -dry -template=/in.ctmpl")
    assert "/libc.so.6" in maps
    assert "musl" not in maps
    return "/glibc/" in maps


def test_the_hosts_glibc_is_used_only_if_it_is_complete(root):
    assert not uses_the_bundled_glibc(root)
    next(root.directory.rglob("libutil.so.1")).unlink()
    assert uses_the_bundled_glibc(root)


@without_glibc
def test_a_glibc_that_is_too_old_is_not_used(root):
    root.add_glibc()
    libc = next(root.directory.rglob("libc.so.6"))
    libc.write_bytes(libc.read_bytes().replace(b"GLIBC_2.28\0", b"GLIBC_2.27\0"))
    assert uses_the_bundled_glibc(root)


@without_glibc
def test_musl_is_not_loaded_under_the_names_of_other_libraries(root):
    # Alpine's libc6-compat has such links.
    for name in (native().loader, "lib/libc.so.6", "lib/libm.so.6", "lib/libz.so.1"):
        root.path(name).symlink_to(root.MUSL)
    assert uses_the_bundled_glibc(root, f"LD_LIBRARY_PATH=/lib LD_PRELOAD={root.MUSL}")


@without_glibc
def test_host_names_and_user_names_resolve(root):
    root.path("etc/resolv.conf").write_text("nameserver 127.0.0.1\nsearch node.consul")
    root.path("etc/nsswitch.conf").write_text("hosts: resolve\npasswd: compat\n")
    root.path("etc/hosts").write_text("127.0.0.1 listed\n")
    root.path("etc/passwd").write_text("app:x:0:0::/:/bin/sh\n")
    root.path("template.hcl").write_text("""
        template { contents = "{{ key `a` }}", destination = "out", user = "app" }
    """)
    steps = """
        start_agent -dns-port=53
        pyconsul kv put -http-addr=listed:8500 a found >&2
        pyconsul-template -once -config=/template.hcl -consul-addr=host:8500
        cat out
    """
    assert root.run_as_root(steps, "--cap-add", "CAP_NET_BIND_SERVICE") == "found"


@without_glibc
def test_the_tools_run_in_an_empty_image(root):
    debian.copy_file("busybox-static", "bin/busybox", root.path("empty/env"))
    root.path("empty/in.ctmpl").write_text(
        '{{ key "app/city" | regexReplaceAll "ö+" "oe" }}'
    )
    steps = """
        start_agent
        pyconsul kv put app/city Köln
        chroot /empty /opt/bin/envconsul -once -prefix=app /env
        chroot /empty /opt/bin/pyconsul-template -once -dry -template=/in.ctmpl
    """
    mounts = ("--ro-bind", root.tree, "/empty/opt", "--dev", "/empty/dev")
    output = root.run_as_root(steps, *mounts, "--cap-add", "CAP_SYS_CHROOT")
    assert "city=Köln\n" in output
    assert "Koeln" in output


@soak_only()
@without_glibc
def test_the_test_agent_starts(root):
    root.path("test.py").write_text(
        "from pyconsul.testing import run_agent\n"
        "with run_agent() as agent: print(agent.address)"
    )
    assert "127." in root.run(
        f"'{MOUNT}/runtimes/current/bin/python3-launcher' /test.py"
    )


@soak_only()
@without_glibc
def test_the_manuals_installation_commands_work_with_busybox(root):
    page = (ROOT / "docs/getting-started/install.md").read_text()
    steps = re.search(r"(?m)(^    .+\n)+", page)[0].replace("amd64", native().name)
    steps = steps.replace("VERSION", VERSION)
    output = root.run_as_root(
        f"PATH=/bin; cd /dist\n{steps}", "--ro-bind", DIST, "/dist"
    )
    assert f"pyconsul v{VERSION}" in output
