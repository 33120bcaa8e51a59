"""What an operator can choose for the first start of a cluster."""

import subprocess
import time
import uuid

from running_agent import RunningAgent, free_port
from secured_agent import SecuredAgent

DENY = '-hcl=acl { enabled = true default_policy = "deny" }'


def test_the_bootstrap_token_has_the_chosen_secret(agents, tmp_path):
    agent, secret, file = agents("-dev", DENY), str(uuid.uuid4()), tmp_path / "secret"
    # None of these uses up the only bootstrap.
    for text, error in (("\n", "is empty"), ("hunter2", "not a valid UUID")):
        file.write_text(text)
        done = agent.run("acl", "bootstrap", str(file))
        assert (done.returncode, error in done.stderr) == (1, True), done
    assert agent.run("acl", "bootstrap", str(tmp_path / "missing")).returncode == 1

    file.write_bytes(f"{secret}\r\n".encode("utf-8-sig"))
    assert agent.run("acl", "bootstrap", str(file)).returncode == 0
    token = agent.get(f"/v1/acl/token/self?token={secret}")
    assert [link["Name"] for link in token["Policies"]] == ["global-management"]


def test_config_entries_are_created_under_default_deny(agents):
    entries = """-hcl=config_entries { bootstrap = [
        { kind = "proxy-defaults" name = "global" config { protocol = "http" } },
        { kind = "service-intentions" name = "db"
          sources = [{ name = "web" action = "allow" }] }
    ] }"""
    agent = agents("-dev", entries, kind=SecuredAgent)
    [intentions] = agent.eventually("/v1/config/service-intentions", bool)
    assert intentions["Name"] == "db"
    assert agent.get("/v1/config/proxy-defaults/global")["Config"]["protocol"] == "http"


def test_a_short_reconnect_timeout_is_accepted_with_a_warning(agents):
    agent = agents("-dev", '-hcl=reconnect_timeout = "45m"')
    assert agent.get("/v1/agent/self")["DebugConfig"]["ReconnectTimeoutLAN"] == "45m0s"
    assert "reconnect_timeout is below 8h" in agent.output()


def test_quick_retries_do_not_use_up_retry_max(tmp_path):
    flags = ["-bind=127.0.0.1", f"-data-dir={tmp_path}", "-retry-join=127.0.0.1:1"]
    flags += ["-http-port=-1", "-dns-port=-1", f"-serf-lan-port={free_port()}"]
    started = time.monotonic()
    done = subprocess.run(
        [*RunningAgent.PROGRAM, "agent", *flags, "-retry-max=1", "-retry-interval=3s"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    output = done.stdout + done.stderr
    assert (done.returncode, "retry exhausted" in output) == (1, True), output
    assert time.monotonic() - started >= 3
