"""Short commands do not import what they do not use, because imports dominate them."""

import os
import subprocess
import sys

import pytest

LIBRARIES = """
    anyio asyncio click cryptography dnslib h11 httpcore httptools httpx jinja2 jwt
    msgpack msgspec psutil re2 uvloop watchfiles yaml
"""
EVENT_LOOP = {"anyio", "asyncio", "httptools", "msgspec"}
UNUSED = """
    pyconsul.agent pyconsul_client.api.peering
    pyconsul_support.runtime.status_http pyconsul_toolkit.rollout
"""
UNUSED_BY_TEMPLATES = """
    difflib pyconsul_client.api pyconsul_support.formats.goregex
    pyconsul_template.actions.haproxy pyconsul_template.data.dedup
    pyconsul_template.status pyconsul_toolkit.supervisor
    pyconsul_template.ctmpl.library pyconsul_template.ctmpl.spew
    pyconsul_template.ctmpl.sprig pyconsul_template.output.atomic_dirs
"""
# On a busy machine, these time limits would start the event loop.
PATIENT_LOCK = "from pyconsul_watch import lock_start as m; m.SHORT_S = m.TIMEOUT_S = 6"
PATIENT_TEMPLATE = "from pyconsul_template import once; once.DEADLINE_S = 60"


def modules_of(agent, module, function, *arguments, first=""):
    """Run an entry point in a new interpreter, and return the imported modules."""
    code = (
        "import atexit, sys\n"
        "atexit.register(lambda: print(*sys.modules))\n"
        f"{first}\n"
        f"from {module} import {function}\n"
        f"{function}()"
    )
    environment = os.environ | {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}"}
    command = [sys.executable, "-c", code, *arguments]
    modules = set(subprocess.check_output(command, env=environment, text=True).split())
    assert module in modules
    return modules


def libraries_in(modules):
    return modules & set(LIBRARIES.split())


@pytest.mark.open_agent
@pytest.mark.parametrize(
    ("name", "text", "libraries", "other_language"),
    [
        ("in.ctmpl", '{{ keyOrDefault "none" "1" }}', set(), "jinja"),
        ("in.j2", '{{ key_or_default("none", "1") }}', {"jinja2"}, "ctmpl"),
    ],
)
@pytest.mark.parametrize(
    ("command", "loop"),
    [("", {"anyio", "msgspec"}), (":true", {"uvloop", *EVENT_LOOP})],
)
def test_rendering_once_imports_no_optional_feature(
    agent, tmp_path, name, text, libraries, other_language, command, loop
):
    (tmp_path / name).write_text(text)
    flags = "-once", f"-template={tmp_path / name}:{tmp_path / 'out'}{command}"
    modules = modules_of(
        agent, "pyconsul_template.cli", "main", *flags, first=PATIENT_TEMPLATE
    )
    assert (tmp_path / "out").read_text() == "1"
    assert libraries_in(modules) == {"click", *loop, *libraries}
    assert not modules & {*UNUSED.split(), *UNUSED_BY_TEMPLATES.split()}
    assert f"pyconsul_template.{other_language}" not in modules


@pytest.mark.open_agent
@pytest.mark.parametrize(
    ("command", "libraries", "unused"),
    [
        ("lock a true", {"msgspec"}, "pyconsul_client.transport"),
        ("lock -n=2 a true", EVENT_LOOP, "pyconsul_client.queries"),
        (
            "watch -once -type=key -key=a true",
            {"anyio", "msgspec"},
            "pyconsul_client.client",
        ),
        ("watch -once -type=key -key=a", set(), "pyconsul_client.client"),
        ("kv put a 1", set(), "pyconsul_client.client"),
    ],
)
def test_a_command_imports_no_optional_feature(agent, command, libraries, unused):
    words, first = command.split(), PATIENT_LOCK * command.startswith("lock")
    modules = modules_of(agent, "pyconsul.cli.main", "program", *words, first=first)
    assert libraries_in(modules) == {"click", *libraries}
    assert not modules & {*UNUSED.split(), unused}


@pytest.mark.open_agent
def test_many_lookups_use_the_event_loop_before_the_deadline(agent, tmp_path):
    text = "".join(f'{{{{ keyOrDefault "none/{n}" "1" }}}}' for n in range(101))
    (tmp_path / "in.ctmpl").write_text(text)
    flags = "-once", f"-template={tmp_path / 'in.ctmpl'}:{tmp_path / 'out'}"
    modules = modules_of(
        agent, "pyconsul_template.cli", "main", *flags, first=PATIENT_TEMPLATE
    )
    assert (tmp_path / "out").read_text() == "1" * 101
    assert "asyncio" in modules


@pytest.mark.open_agent
def test_envconsul_once_imports_no_event_loop(agent):
    flags = "-once", "-prefix=app", "-dry"
    modules = modules_of(agent, "pyconsul_envconsul.cli", "main", *flags)
    assert libraries_in(modules) == {"click"}
    assert not modules & set(UNUSED.split())
