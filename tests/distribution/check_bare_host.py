"""The build works moved, read-only and unprivileged on a host without Python."""

import os
import random
import shlex
import shutil

import pytest
import readme_examples
from scale import scaled, soak_only
from typed_docs import blocks, script

from . import scenarios
from .roots import MOUNT, with_each_libc, without_glibc

pytestmark = pytest.mark.timeout(300)

# The upgrade tests already run all the programs on the host's glibc.
LIBCS = ["musl", pytest.param("glibc", marks=soak_only())]


@pytest.mark.parametrize("root", LIBCS, indirect=True)
def test_the_readme_examples_run_including_the_secure_cluster(root):
    root.add_programs("curl dig mktemp uname")
    output = root.run(f"""
        fails command -v python3
        fails touch /file
        fails touch '{MOUNT}/file'
        [ $(id -u) != 0 ]
        {readme_examples.commands()}
    """)
    readme_examples.check_output(output)


@soak_only()
def test_the_guide_to_a_first_cluster_runs(root):
    root.add_programs("awk curl haproxy uname")
    output = root.run("".join(script(blocks("docs/getting-started/first-cluster.md"))))
    assert "web-1: Linux" in output
    assert output.endswith("\nbonjour\n")


def test_a_command_works_through_a_link_and_a_copy_explains_itself(root):
    output = root.run(f"""
        ln -s '{MOUNT}/bin/pyconsul-replicate' consul-replicate
        ./consul-replicate -version
        cp '{MOUNT}/bin/envconsul' .
        fails ./envconsul 2>&1
    """)
    assert "needs the whole pyconsul directory" in output


SUPERVISORS = [
    pytest.param("envconsul", "-prefix=app sh /app", id="envconsul"),
    pytest.param(
        "pyconsul-template",
        "-template=/in.ctmpl:variables -exec='exec sh /app'",
        id="template",
        marks=soak_only(),
    ),
]


@pytest.mark.parametrize(("tool", "flags"), SUPERVISORS)
@pytest.mark.parametrize("root", LIBCS, indirect=True)
def test_a_tool_as_pid_1_restarts_reaps_and_stops_its_child(root, tool, flags):
    scenarios.check_pid_1(root, tool, flags)


@without_glibc
def test_the_watchdog_stops_the_job_of_a_killed_lock_holder(root):
    scenarios.check_watchdog(root)


@with_each_libc
def test_an_unlimited_stack_does_not_allow_deeper_nesting(root):
    scenarios.check_unlimited_stack(root, "pyconsul-template")


@pytest.mark.parametrize("root", LIBCS, indirect=True)
def test_the_hosts_cas_are_trusted(root):
    for name in ("ssl", "pki"):
        root.path(f"etc/{name}").symlink_to(f"/tmp/{name}")
    root.add_programs("openssl")
    root.run("""
        pyconsul tls ca create
        pyconsul tls cert create -server
        start_agent -hcl='ports { https = 8501 }' -hcl='tls { https {
            cert_file = "dc1-server-consul-0.pem"
            key_file = "dc1-server-consul-0-key.pem"
        } }'
        ca=consul-agent-ca.pem
        connect() { pyconsul members -http-addr=https://localhost:8501 2>&1; }
        connect | grep -i certificate
        SSL_CERT_FILE=$ca connect
        hashed=ssl/certs/$(openssl x509 -hash -noout -in $ca).0
        for file in $hashed ssl/certs/ca-certificates.crt ssl/ca-bundle.pem \
            pki/tls/certs/ca-bundle.crt pki/ca-trust/extracted/pem/tls-ca-bundle.pem
        do
            rm -rf ssl pki
            mkdir -p ${file%/*}
            cp $ca $file
            connect
        done
        SSL_CERT_FILE=/dev/null connect | grep -i certificate
    """)


def test_the_hosts_time_zones_override_the_bundled_ones(root, tree):
    # This host has newer rules, in which Paris has the time of Tokyo.
    (tokyo,) = (tree / "runtimes/current").glob("lib/*/*/tzdata/zoneinfo/Asia/Tokyo")
    shutil.copy(tokyo, root.path("usr/share/zoneinfo/Europe/Paris"))
    shutil.copy(tokyo, root.path("etc/localtime"))
    zones = ("Europe/Paris", "Local", "Asia/Kolkata")
    root.path("in.ctmpl").write_text(
        " ".join(f'{{{{ sprig_dateInZone "15:04" 0 "{zone}" }}}}' for zone in zones)
    )
    output = root.run("pyconsul-template -once -template=/in.ctmpl:out; cat out")
    assert output == "09:00 09:00 05:30"


def test_no_variable_names_code_for_sysconfig(root, tree):
    (settings,) = (tree / "runtimes/current").glob("lib/*/_sysconfigdata_*.py")
    root.path(f"app/{settings.name}").write_text("raise SystemExit(9)")
    root.path("in.ctmpl").write_text('{{ sprig_dateInZone "15:04" 0 "Asia/Tokyo" }}')
    command = "pyconsul-template -once -template=/in.ctmpl:out; cat out"
    assert root.run(f"_PYTHON_SYSCONFIGDATA_PATH=/app {command}") == "09:00"


LOCALES = [
    {},
    {"LC_CTYPE": "POSIX"},
    {"LANG": "de_DE.ISO-8859-1", "LC_CTYPE": ""},
    {"LC_CTYPE": "C.UTF-8"},
    {"LC_ALL": "C"},
]
AWKWARD_NAMES = """
    PYTHONHOME PYTHONPATH PYTHONINSPECT PYTHONIOENCODING PYTHONMALLOC PYTHONUTF8
    PYTHONTZPATH VIRTUAL_ENV LD_LIBRARY_PATH LD_PRELOAD SSL_CERT_FILE TZ PATH PWD
    HOME IFS SHLVL _ spring.profile a-b 1st größe PYTHONEXECUTABLE __PYVENV_LAUNCHER__
"""
CHILD = "/bin/cp /proc/self/environ seen"
PARENTS = (
    f"envconsul -once -prefix=empty {CHILD}",
    f"envconsul -prefix=empty {CHILD}",
    "pyconsul-template -config=/template.hcl",
    f"pyconsul lock -shell=false job {CHILD}",
    f"pyconsul watch -once -shell=false -type=nodes {CHILD}",
)


def generated_environment(seed):
    rng = random.Random(seed)

    def text(length):
        return os.fsdecode(rng.randbytes(length).replace(b"\0", b"="))

    names = [name for name in AWKWARD_NAMES.split() if seed == 0 or rng.random() < 0.5]
    names += ["x" + text(8).replace("=", "") for _ in range(5)]
    variables = {name: text(rng.choice((0, 1, 20, 200))) for name in names}
    if seed == 0:
        variables["PYTHONEXECUTABLE"] = "/srv/app/bin/python"
    return variables | LOCALES[seed % len(LOCALES)]


@with_each_libc
@pytest.mark.parametrize("seed", range(scaled(1, 20)))
def test_the_childs_environment_arrives_untouched(root, seed):
    root.path("template.hcl").write_text("""
        template { contents = "text", destination = "/tmp/out" }
        exec { command = ["/bin/cp", "/proc/self/environ", "seen"] }
    """)
    given = sorted(map("=".join, generated_environment(seed).items()))
    steps = (
        f"env -i {shlex.join(given)} '{MOUNT}'/bin/{parent} >&2\n"
        "cat seen; rm -f seen; printf '\\0'\n"
        for parent in PARENTS
    )
    outputs = root.run("start_agent\n" + "".join(steps)).split("\0\0")[:-1]
    for parent, output in zip(PARENTS, outputs, strict=True):
        # The tools document the CONSUL_* variables that they add.
        seen = [item for item in output.split("\0") if not item.startswith("CONSUL_")]
        assert sorted(seen) == given, parent
