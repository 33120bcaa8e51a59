"""The manual's loops say what they wait for, and give up."""

import re
import subprocess

import pytest
from typed_docs import ROOT, blocks


def run(script):
    [(_, functions)] = blocks("docs/how-to/operate/hosts.md", "Prepare the shell")
    clock = "sleep() { SECONDS=$((SECONDS + 5)); }\n"
    words = ["bash", "-c", functions + clock + script]
    return subprocess.run(words, capture_output=True, text=True, check=False)


def test_drain_shows_the_obstacle_and_gives_up():
    done = run("""
        pyconsul() { [ $1 != operator ] || ! echo "s2 is unhealthy."; }
        maint() { echo drained; }
        drain 127.0.0.1
    """)
    assert (done.returncode, done.stdout) == (1, "")
    assert "s2 is unhealthy.\n" in done.stderr
    assert done.stderr.endswith("Timed out: pyconsul operator upgrade check\n")


def test_resume_hides_the_errors_of_a_starting_server():
    done = run("""
        pyconsul() { echo $1; }
        maint() { ((SECONDS >= 10)) || ! echo "ACL system must be bootstrapped" >&2; }
        resume 127.0.0.1
    """)
    assert (done.returncode, done.stdout) == (0, "wait\n")
    assert "ACL" not in done.stderr


@pytest.mark.parametrize(
    ("alive", "broken", "status", "resumed"),
    [
        ("a b c", "", 0, "a b c"),
        ("a c", "", 0, "a c"),
        ("a b c", "b", 1, "a"),
        ("x", "", 1, ""),
    ],
    ids=["all", "departed", "stops early", "no known address"],
)
def test_the_reboot_loop_skips_departed_hosts_and_fails_if_it_stops(
    alive, broken, status, resumed
):
    [(_, loop)] = blocks("docs/how-to/operate/host-maintenance.md", "Reboot all hosts")
    done = run(f"""
        servers=a clients='b c'
        pyconsul() {{ printf 'node  %s:8301  alive\\n' {alive}; }}
        ssh() {{ :; }}
        drain() {{ [ $1 != "{broken}" ]; }}
        resume() {{ echo resumed $1; }}
        {loop}""")
    found = re.findall(r"resumed (\w)", done.stdout)
    assert (done.returncode, found) == (status, resumed.split())


def test_every_until_loop_has_a_deadline():
    loops = [
        (page.name, loop)
        for page in (*ROOT.glob("UPGRADING*.md"), *ROOT.glob("docs/**/*.md"))
        for loop in re.findall(
            r"(?m)^ *until .*; do(?s:.*?)done", page.read_text("utf-8")
        )
    ]
    assert loops
    assert [(page, loop) for page, loop in loops if "SECONDS" not in loop] == []
