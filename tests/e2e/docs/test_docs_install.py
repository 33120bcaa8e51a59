"""Install the package outside the checkout, as the install page says, and use it."""

import configparser
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
import readme_examples
from cluster import Namespaces
from running_agent import RunningAgent
from scale import soak_only
from typed_docs import ROOT, blocks, script, typed

# The installers download the dependencies, which can be slow.
pytestmark = [
    pytest.mark.skipif(not Namespaces.possible(), reason="needs network namespaces"),
    pytest.mark.timeout(600),
]
MAIN_JOB = """
    cd /
    [ "$(command -v pyconsul)" = "{bin}/pyconsul" ]
    pyconsul agent -dev > {work}/agent.log &
    until_ok pyconsul kv put app/limit 10
    echo 'limit {{{{ key "app/limit" }}}}' > {work}/in.ctmpl
    pyconsul-template -template={work}/in.ctmpl:{work}/out &
    until_ok grep -q 'limit 10' {work}/out
    pyconsul kv put app/limit 20
    until_ok grep -q 'limit 20' {work}/out
    envconsul -once -prefix=app env | grep ^limit=
    pyconsul-replicate -version
    page=localhost:8500/ui/dc1/services
    style=$(curl -sf $page | sed -n 's/.*"stylesheet" href="\\([^"]*\\)".*/\\1/p')
    curl -sf "localhost:8500/ui/dc1/$style" | grep -c font-family
"""


def shell(text, folder, **variables):
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environ = os.environ | {"PATH": path} | variables
    environ.pop("VIRTUAL_ENV", None)
    done = subprocess.run(
        ["bash", "-ec", text],
        cwd=folder,
        env=environ,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]


def run_the_main_job(programs, work):
    job = MAIN_JOB.format(bin=programs, work=work)
    done = typed(work, f"export PATH={programs}:$PATH\n{job}")
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert "\nlimit=20\n" in done.stdout


def test_a_wheel_runs_the_main_job_and_has_the_manual(tmp_path):
    shell(f"uv build --quiet --wheel --out-dir {tmp_path}/dist", ROOT)
    shell(
        f"uv venv -q -p {sys.executable} v; uv pip install -q -p v dist/*.whl", tmp_path
    )
    run_the_main_job(tmp_path / "v" / "bin", tmp_path)
    manual = (tmp_path / "v/share/doc/pyconsul").rglob("*")
    assert {path.suffix for path in manual if path.is_file()} == {".md", ".png", ".svg"}
    for path in (ROOT / "contrib" / "systemd").glob("*.service"):
        unit = configparser.ConfigParser(interpolation=None, strict=False)
        unit.read(path)
        for file in (
            unit["Unit"]["Documentation"],
            unit["Service"]["ExecStart"].split()[0],
        ):
            name = file.removeprefix("file:").removeprefix("/opt/pyconsul/")
            assert (tmp_path / "v" / name).is_file(), path.name


@pytest.mark.repetition(of="test_a_wheel_runs_the_main_job_and_has_the_manual")
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="not a git checkout")
def test_a_git_url_runs_the_main_job(tmp_path):
    found = blocks("docs/getting-started/install.md", "Install from a git URL")
    shell(
        "".join(script(found)),
        tmp_path,
        REPO=f"file://localhost{ROOT}",
        UV_PYTHON=sys.executable,
        UV_TOOL_DIR=str(tmp_path / "tools"),
        UV_TOOL_BIN_DIR=str(tmp_path / "bin"),
    )
    run_the_main_job(tmp_path / "bin", tmp_path)


def install_with_pip(argument, work):
    shell(f"{sys.executable} -m venv v", work)
    install = f"v/bin/pip install --no-compile {argument}; v/bin/pip check"
    shell(install, work, REPO=f"file://localhost{ROOT}")


def run_the_readme_examples(programs, work):
    # The checkout's commands must not replace one that the installation lacks.
    for name in ("pyconsul", "pyconsul-template", "envconsul"):
        assert os.access(programs / name, os.X_OK)
    head = f"unset PYTHONPATH; export PATH={programs}:$PATH TMPDIR={work}\n"
    done = typed(work, head + readme_examples.commands(), timeout_s=300)
    assert done.returncode == 0, (done.stdout, done.stderr)
    readme_examples.check_output(done.stdout)


@soak_only()
def test_the_wheel_runs_the_readme_with_pip(tmp_path):
    # Without --wheel, uv builds the wheel from the sdist, which tests both.
    shell(f"uv build --quiet --out-dir {tmp_path}/dist", ROOT)
    install_with_pip("dist/*.whl", tmp_path)
    run_the_readme_examples(tmp_path / "v/bin", tmp_path)


GIT_URLS = {
    '"git+$REPO"': "pyconsul",
    '"git+$REPO#subdirectory=client"': "pyconsul_client",
    '"pyconsul-suite[mesh,aws] @ git+$REPO"': "pyconsul, envoy, boto3",
}


@soak_only()
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="not a git checkout")
@pytest.mark.parametrize("url", GIT_URLS, ids=["suite", "client", "extras"])
def test_each_git_url_works_with_pip(tmp_path, url):
    page = (ROOT / "docs/getting-started/install.md").read_text()
    assert re.findall(r'(?m)install (".*git\+.*")$', page) == list(GIT_URLS)
    install_with_pip(url, tmp_path)
    shell(f"v/bin/python -Ic 'import {GIT_URLS[url]}'", tmp_path)
    if "client" not in url:
        run_the_readme_examples(tmp_path / "v/bin", tmp_path)


EVERY_MODULE = """
import importlib, importlib.util, pkgutil, pyconsul_client
assert importlib.util.find_spec("pyconsul") is None
for module in pkgutil.walk_packages(pyconsul_client.__path__, "pyconsul_client."):
    importlib.import_module(module.name)
with pyconsul_client.SyncClient() as client, client.lock("installed") as lock:
    lock.check()
"""
WITH_THE_FIXTURES = """
from pyconsul.testing import run_agent
from pyconsul_client import SyncClient
with run_agent() as agent, SyncClient(agent.address) as client:
    assert client.kv.put("a", "1")
"""


def test_the_client_installs_alone(tmp_path, agents):
    address = f"127.0.0.1:{agents('-dev').ports['http']}"
    shell(f"uv build -q --out-dir {tmp_path}/dist client", ROOT)
    install = "uv pip install -q --compile-bytecode -p v dist/*.whl"
    shell(f"uv venv -q -p {sys.executable} v; {install}", tmp_path)
    files = (tmp_path / "v" / "lib").rglob("*")
    assert sum(path.stat().st_size for path in files) < 15 << 20
    found = ("python", EVERY_MODULE), *blocks("docs/reference/python-client.md")
    text = "".join(script(found))
    shell(f". v/bin/activate\n{text}", tmp_path, CONSUL_HTTP_ADDR=address)


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="not a git checkout")
def test_removing_the_fixtures_leaves_the_client(tmp_path, agents):
    page = (ROOT / "docs/getting-started/install.md").read_text()
    lines = [
        f"uv init -q --bare --name shop -p {sys.executable}",
        f"uv venv -q -p {sys.executable}",
        *re.findall(r"(?m)^uv add .*", page),
        '.venv/bin/python -Ic "$WITH_THE_FIXTURES"',
        ".venv/bin/envconsul -version",
        "uv sync --no-dev",
        '.venv/bin/python -Ic "$EVERY_MODULE"',
    ]
    shell(
        "\n".join(lines),
        tmp_path,
        REPO=f"file://localhost{ROOT}",
        CONSUL_HTTP_ADDR=f"127.0.0.1:{agents('-dev').ports['http']}",
        WITH_THE_FIXTURES=WITH_THE_FIXTURES,
        EVERY_MODULE=EVERY_MODULE,
    )


def test_the_fixtures_package_requires_and_offers_what_the_suite_does():
    suite, fixtures = (
        tomllib.loads((folder / "pyproject.toml").read_text())["project"]
        for folder in (ROOT, ROOT / "server")
    )
    for field in ("requires-python", "dependencies", "scripts"):
        assert fixtures[field] == suite[field]


def test_the_client_requires_the_versions_that_the_suite_tests():
    suite, client = (
        {
            one.partition(";")[0]
            for one in tomllib.loads(path.read_text())["project"]["dependencies"]
        }
        for path in (ROOT / "pyproject.toml", ROOT / "client/pyproject.toml")
    )
    assert client < suite


@pytest.mark.parametrize(("code", "expected"), [("", 1), ("143", 143), ("many", 1)])
def test_the_unit_can_tell_a_stopped_server_from_a_failed_one(
    tmp_path, monkeypatch, code, expected
):
    monkeypatch.setenv("PYCONSUL_STOP_EXIT_CODE", code)
    agent = RunningAgent(tmp_path, "-dev")
    assert agent.stop(signal.SIGTERM) == expected


def test_a_build_names_its_commit_or_none(tmp_path):
    source = tmp_path / "source"
    for name in ("client", "server", "support", "tools"):
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / name, source / name, ignore=ignored)
    (source / "docs").mkdir()
    for name in ("pyproject.toml", "LICENSE"):
        shutil.copy(ROOT / name, source)

    def revision(arguments, module=True):
        shell(f"rm -rf ../dist; uv build -q --out-dir ../dist {arguments}", source)
        with zipfile.ZipFile(*(tmp_path / "dist").glob("*.whl")) as wheel:
            [name] = (n for n in wheel.namelist() if n.endswith("/REVISION"))
            found = wheel.read(name).decode().strip()
            if module:
                text = wheel.read("pyconsul/revision.py").decode()
                assert text.endswith(f'\nREVISION = "{found}"\n')
            return found

    def commit():
        git = "git -c user.name=test -c user.email=test@example.com"
        shell(f"git init -q; git add .; {git} commit -q --allow-empty -m build", source)
        head = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=source)
        return head.decode()[:8]

    assert revision("--wheel") == ""
    assert commit() == revision("")  # This wheel is built from the sdist.
    second = commit()
    assert revision("client", module=False) == second
    (source / "LICENSE").write_text("changed")
    assert revision("--wheel server") == f"{second}+CHANGES"
