"""Short commands do not import what they do not use, because imports dominate them."""

import os
import subprocess
import sys

import pytest

UNUSED = """
    cryptography h11 httpcore httpx jwt psutil re2 watchfiles yaml
    pyconsul.agent pyconsul_client.api.peering
    pyconsul_support.runtime.status_http pyconsul_toolkit.rollout
"""
UNUSED_BY_TEMPLATES = """
    difflib pyconsul_client.api pyconsul_support.formats.goregex
    pyconsul_template.actions.haproxy pyconsul_template.data.dedup
    pyconsul_template.status pyconsul_toolkit.supervisor
"""


def modules_of(agent, module, function, *arguments):
    """Run an entry point in a new interpreter, and return the imported modules."""
    code = (
        "import atexit, sys\n"
        "atexit.register(lambda: print(*sys.modules))\n"
        f"from {module} import {function}\n"
        f"{function}()"
    )
    environment = os.environ | {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}"}
    command = [sys.executable, "-c", code, *arguments]
    modules = set(subprocess.check_output(command, env=environment, text=True).split())
    assert module in modules
    return modules


@pytest.mark.open_agent
@pytest.mark.parametrize(
    ("name", "text", "other_language"),
    [
        ("in.ctmpl", '{{ keyOrDefault "none" "1" }}', "pyconsul_template.jinja"),
        ("in.j2", '{{ key_or_default("none", "1") }}', "pyconsul_template.ctmpl"),
    ],
)
def test_rendering_once_imports_no_optional_feature(
    agent, tmp_path, name, text, other_language
):
    (tmp_path / name).write_text(text)
    flags = "-once", f"-template={tmp_path / name}:{tmp_path / 'out'}"
    modules = modules_of(agent, "pyconsul_template.cli", "main", *flags)
    assert (tmp_path / "out").read_text() == "1"
    assert not modules & {*UNUSED.split(), *UNUSED_BY_TEMPLATES.split(), other_language}


@pytest.mark.open_agent
def test_lock_imports_no_optional_feature(agent):
    modules = modules_of(agent, "pyconsul.cli.main", "program", "lock", "a", "true")
    assert not modules & {*UNUSED.split(), "jinja2"}
