"""Running programs survive upgrades to builds whose modules are incompatible."""

import shutil
import subprocess

import pytest
import readme_examples
from scale import soak_only
from standalone import packages
from standalone.architectures import native
from standalone.common import SITE_PACKAGES, VERSION, remove, write
from standalone.tree import make_current

from .roots import DIST, with_each_libc

pytestmark = pytest.mark.timeout(600)

# `pyconsul` without a path is a separate copy, which acts as the operator's CLI.
UPGRADE = """
    bin=/opt/pyconsul/bin
    install_build 1
    first=$(readlink -f /opt/pyconsul/runtimes/current)
    PATH=$bin:$PATH start_agent
    pyconsul kv put app/value old

    echo '{{ if eq (key "app/value") "new" }}{{ sprig_dateInZone "15" 0 "Asia/Tokyo" }}
        {{- "abc" | regexReplaceAll "b" "-" | toYAML }}{{ end }}' > in.ctmpl
    $bin/pyconsul-template -template=in.ctmpl:rendered 2> template.log &
    $bin/envconsul -prefix=app sh -c 'touch app-$value; exec sleep 600' 2> env.log &
    pyconsul lock job 'touch held; until [ -e release ]; do sleep 0.1; done' &
    eventually test -e held -a -e rendered -a -e app-old
    $bin/pyconsul lock job 'echo $$ > child; exec sleep 600' 2> lock.log &
    waiter=$!
    has_two_sessions() { api v1/session/list | tr -d '\\n' | grep '"ID".*"ID"'; }
    api() { curl -fsS "127.0.0.1:8500/$1"; }
    eventually has_two_sessions

    for build in 2 3; do
        install_build $build
        $bin/pyconsul version 2>&1 | grep "this is build $build"
    done

    api ui/dc1/services | grep stylesheet
    pyconsul catalog nodes -filter='Node matches "^h"' | grep host
    pyconsul snapshot save backup.snap
    pyconsul reload
    pyconsul kv put app/value new
    eventually grep 09a-c rendered
    eventually test -e app-new

    # The waiter starts its watchdog now, which must stop the child of a killed holder.
    touch release
    eventually test -s child
    eventually eval 'grep -qa "$first/.*watchdog[.]py" /proc/[0-9]*/cmdline'
    kill -0 $(cat child)
    kill -KILL $waiter
    eventually test ! -e /proc/$(cat child)
    fails grep -E 'Traceback|this is build' *.log

    kill $(jobs -p) || true
    wait
    eventually eval '! grep -qa "$first/[b]in" /proc/[0-9]*/cmdline'
    install_build 3
    runtimes=(/opt/pyconsul/runtimes/[0-9]*)
    [ "${runtimes[*]}" = $(readlink -f /opt/pyconsul/runtimes/current) ]
"""
REMOVAL = """
    getent passwd pyconsul pyconsul-snapshot
    [ -e /lib/systemd/system/pyconsul.service -o -d /usr/lib/systemd/system ]
    /usr/bin/pyconsul-template 2>&1 | grep 'this is build 3'
    remove_package
    [ ! -e /opt/pyconsul -a ! -L /usr/bin/pyconsul ]
    grep HashiCorp /usr/bin/envconsul
"""


@pytest.fixture(scope="module")
def builds(public, tree):
    """The real build, and two that have other modules and no dependencies."""
    trees = {1: tree}
    for number in (2, 3):
        trees[number] = public / f"build-{number}/pyconsul"
        trees[number].parent.mkdir()
        subprocess.run(["cp", "-al", tree, trees[number]], check=True)
        runtime = (trees[number] / "runtimes/current").resolve()
        modules = list((runtime / SITE_PACKAGES).glob("pyconsul*/__init__.py"))
        remove([runtime / SITE_PACKAGES])
        for module in modules:
            write(module, f"raise SystemExit('this is build {number}')\n")
        make_current(runtime)
    return trees


@pytest.fixture
def host(root):
    root.add_administration()
    root.path("usr/bin/envconsul").write_text("HashiCorp")
    return root


@soak_only()
def test_apt_installs_the_deb_with_valid_units_and_removes_it(host):
    host.add_dpkg()
    host.add_programs("apt dig kill mktemp systemd-analyze uname")
    for directory in ("/usr/share/dpkg", "/usr/lib/apt/methods"):
        shutil.copytree(directory, host.path(directory))
    host.add_file("/lib/systemd/system/sysinit.target")
    shutil.copy(DIST / f"pyconsul_{VERSION}-1_{native().name}.deb", host.directory)
    output = host.run_as_root(f"""
        PATH=/usr/bin
        rm /usr/bin/envconsul
        mkdir -p /etc/apt/apt.conf.d /run /var/{{cache,lib,log}}/apt
        apt install --yes /pyconsul_*.deb
        systemd-analyze verify /lib/systemd/system/pyconsul*.service 2> verify.log
        [ ! -s verify.log ]
        {readme_examples.commands()}
        apt purge --yes pyconsul
        [ ! -e /opt/pyconsul -a ! -L /usr/bin/envconsul ]
    """)
    readme_examples.check_output(output)


def test_upgrading_the_deb_breaks_no_running_program(host, builds):
    host.add_dpkg()
    for number, tree in builds.items():
        changed = (tree / "LICENSE").stat().st_ctime_ns
        packages.deb(tree, host.directory, number, compress=False)
        # The build archives the same tree concurrently, and tar detects this change.
        assert (tree / "LICENSE").stat().st_ctime_ns == changed
    functions = """
        install_build() { dpkg --force-unsafe-io --install /pyconsul_*-$1_*.deb; }
        remove_package() { dpkg --purge pyconsul; }
    """
    host.run_as_root(functions + UPGRADE + REMOVAL)


@soak_only()
def test_upgrading_the_rpm_breaks_no_running_program(host, builds):
    host.add_rpm()
    for number, tree in builds.items():
        packages.rpm(tree, host.directory, number, compress=False)
    functions = """
        rpm() { command rpm --dbpath /var/lib/rpm --noplugins --nodeps "$@"; }
        install_build() { rpm --upgrade --replacepkgs /pyconsul-*-$1.*.rpm; }
        remove_package() { rpm --erase pyconsul; }
    """
    host.run_as_root(functions + UPGRADE + REMOVAL)


@soak_only()
@with_each_libc
def test_unpacking_a_newer_archive_breaks_no_running_program(host, builds):
    for number, tree in builds.items():
        packages.archive(tree, host.path(f"{number}.tar"))
    functions = """
        install_build() {
            tar -C /opt -xf /$1.tar
            /opt/pyconsul/libexec/prune-runtimes
        }
    """
    host.run_as_root(functions + UPGRADE)
