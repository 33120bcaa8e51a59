"""The check of the logs fails the tests that it must fail, and no others."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from log_check import problems

TOKEN = "0f6c1a52-7c1e-4b0b-9a53-3d1f0c5e7a11"
CASES = f"""
import logging, os, subprocess, sys
import programs, pytest
from running_agent import RunningAgent
from pyconsul.agent.logs.output import LogOutput

programs.install()
ACL = "-hcl=acl {{ enabled = true tokens {{ initial_management = \\"{TOKEN}\\" }} }}"

def log_traceback():
    output = LogOutput("INFO", True, [logging.StreamHandler()])
    try:
        raise KeyError("lost")
    except KeyError:
        logging.getLogger("agent").exception("failed")
    output.close()

def register(tmp_path, name):
    agent = RunningAgent(tmp_path, "-dev", ACL)
    try:
        agent.put("/v1/agent/service/register", {{"Name": name}})
        agent.eventually("/v1/catalog/services", lambda names: name in names)
    finally:
        agent.stop()

def test_clean_agent(tmp_path):
    register(tmp_path, "web")

def test_token_of_agent(tmp_path):
    register(tmp_path, "{TOKEN}")

def test_token_of_tool():
    tool = os.path.join(os.path.dirname(sys.executable), "pyconsul-template")
    env = os.environ | {{"VAULT_TOKEN": "a-long-vault-token"}}
    subprocess.run([tool, "-config=/a-long-vault-token"], env=env, capture_output=True)

def test_traceback():
    log_traceback()

@pytest.mark.expected_traceback("KeyError: 'lost'")
def test_declared_traceback():
    log_traceback()

@pytest.mark.expected_traceback("ValueError")
def test_other_traceback():
    log_traceback()
"""


def test_tests_fail_for_what_real_programs_log(tmp_path):
    (tmp_path / "test_cases.py").write_text(CASES)
    support = Path(__file__).parents[2] / "support"
    env = {"PYTHONPATH": str(support), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-rE", "-p", "log_check"],
        cwd=tmp_path,
        env=os.environ | env,
        capture_output=True,
        text=True,
        check=False,
    )
    failed = set(re.findall(r"^ERROR test_cases.py::(\w+)", done.stdout, re.MULTILINE))
    assert failed == {
        "test_token_of_agent",
        "test_token_of_tool",
        "test_traceback",
        "test_other_traceback",
    }, done.stdout
    assert "6 passed" in done.stdout, done.stdout


@pytest.mark.parametrize(
    ("entry", "is_secret"),
    [
        (f"denied: {TOKEN}", True),
        ("denied: 11111111-7c1e-4b0b-9a53-3d1f0c5e7a11", False),
        ("InputKey(name='web', token='root')", True),
        ("InputKey(name='web', token='')", False),
        ("-----BEGIN EC PRIVATE KEY-----\\nMHcCAQEEIBBBBBBBBBBBBBBB", True),
        ("expected -----BEGIN EC PRIVATE KEY-----", False),
        ("eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJ3ZWIifQ.c2lnbmF0dXJl", True),
        ("hvs.CAESIAAAAAAAAAAAAAAAAAAAAAAA", True),
    ],
)
def test_secrets_are_found_by_value_or_by_shape(entry, is_secret):
    assert bool(list(problems(["started", entry], {TOKEN}))) == is_secret
