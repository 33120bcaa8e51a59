"""Launchers, traps and the kill timeout: each process is asked to stop, and once."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

import psutil
import pytest
from envconsul_process import put
from manual_policies import policy
from scale import sampled
from supervised_scene import APP, RUN, Scene
from template_process import until

TRAP = "cleanup() { echo trap >> events; kill $!; wait; exit; }\ntrap cleanup INT TERM"
NODE_APP = """
const note = text => require("fs").appendFileSync("events", text + "\\n");
process.on("SIGTERM", () => note("signalled"));
note("started");
setInterval(() => require("fs").existsSync("draining") || process.exit(), 20);
"""
SCRIPTS = {
    "entry point": f"#!/bin/bash\ntrap 'echo trap >> events' INT TERM\n{RUN}\n",
    "logged": f"#!/bin/sh\ntrap 'echo trap >> events' INT TERM\n{RUN} | cat\n",
    "nested": "#!/bin/sh\ntrap 'echo trap >> events' TERM\n"
    f"sh -c 'trap : TERM; {RUN}; :'\n",
    "with a helper": f"#!/bin/bash\n{TRAP}\nsleep 120 &\n{RUN}\n",
    "tail": f"#!/bin/bash\n{TRAP}\n{RUN} &\ntail -f /dev/null\n",
    "job": f"#!/bin/bash\n{TRAP}\n{RUN} &\nwait\n",
    "subshell job": f"#!/bin/bash\n{TRAP}\n(exec {RUN}) &\nwait\n",
    "node job": f"#!/bin/sh\n{TRAP}\nnode app.js &\nwait\n",
    "plain": f"#!/bin/bash\n{RUN}\necho continued >> events\n",
    "crash": f"#!/bin/sh\n{RUN} &\nuntil rm crash 2>&-; do sleep .1; done\nexit 1",
}
NOBODY = "runuser", "nobody", "-s", "/bin/sh", "-c"
LAUNCHERS = [
    (("npm", "start"), "SIGINT"),
    (("make", "shell"), "SIGTERM"),
    (("make", "direct"), "SIGTERM"),
    (("runuser", "-u", "root", "--", *RUN.split()), "SIGINT"),
    (("npm", "run", "direct"), "SIGTERM"),
    (("npm", "start"), "SIGTERM"),
    (("npm", "run", "direct"), "SIGINT"),
    (("npm", "run", "make"), "SIGINT"),
    (("make", "shell"), "SIGINT"),
    (("make", "direct"), "SIGINT"),
    (("runuser", "-u", "root", "--", *RUN.split()), "SIGTERM"),
    (("yarn", "start"), "SIGINT"),
    (("yarn", "start"), "SIGTERM"),
    (("yarn", "direct"), "SIGINT"),
    (("yarn", "direct"), "SIGTERM"),
    (("pnpm", "start"), "SIGINT"),
    (("pnpm", "start"), "SIGTERM"),
    (("pnpm", "run", "direct"), "SIGINT"),
    (("pnpm", "run", "direct"), "SIGTERM"),
]


@pytest.fixture
def scene(tmp_path, agent):
    # A tool that inherits an ignored SIGQUIT cannot recognize background jobs by it.
    before = signal.signal(signal.SIGQUIT, lambda *_: None)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(signal.signal, signal.SIGQUIT, before)
        yield Scene(tmp_path, agent, cleanup)


def restart_and_stop(scene, process):
    put(scene.agent, app__v="2")
    scene.until("started", 2)
    process.terminate()
    process.wait(60)


def add_launcher_files(scene):
    # The built-in shell of Yarn 4 has no exec, and does not need it.
    scripts = {"start": RUN, "direct": f"exec {RUN} || {RUN}", "make": "make shell"}
    (scene.folder / "package.json").write_text(json.dumps({"scripts": scripts}))
    rules = f"direct:\n\t{RUN}\nshell:\n\t{RUN}; echo continued >> events\n"
    (scene.folder / "Makefile").write_text(rules)
    scene.environ["npm_config_update_notifier"] = "false"


@pytest.mark.parametrize(("command", "kill_signal"), sampled(LAUNCHERS, 0, 1, 2, 3))
def test_the_application_behind_a_launcher_gets_one_signal(scene, command, kill_signal):
    if command[0] == "runuser" and os.getuid():
        pytest.skip("runuser needs root")
    if not shutil.which(command[0]):
        pytest.skip(f"{command[0]} is not installed")
    add_launcher_files(scene)
    if command[0] == "yarn":
        subprocess.run(["yarn"], cwd=scene.folder, env=scene.environ, check=True)
    keys = {"command": command, "kill_signal": kill_signal, "kill_timeout": "10m"}
    restart_and_stop(scene, scene.tool("envconsul", **keys))
    assert scene.events == ["started", "drained"] * 2


@pytest.mark.skipif(os.getuid() != 0, reason="runuser needs root")
def test_an_application_in_the_session_of_runuser_is_stopped(scene, capfd):
    # That user cannot reach this test's directory or interpreter.
    app = "trap 'echo drained; exit' INT TERM; echo started; while :; do sleep .1; done"
    with open(scene.folder / "events", "a") as events:
        argv = "envconsul", "-prefix=app", *NOBODY, f'sh -c "{app}"; echo continued'
        process = scene.run(*argv, stdout=events)
    scene.until("started")
    restart_and_stop(scene, process)
    assert scene.events == ["started", "drained"] * 2


@pytest.mark.skipif(os.getuid() != 0, reason="runuser needs root")
def test_a_process_in_its_own_session_outlives_runuser(scene):
    script = "setsid sh -c 'echo $$; exec sleep 120' & sleep 120; echo continued"
    with open(scene.folder / "events", "a") as events:
        process = scene.run("envconsul", "-prefix=app", *NOBODY, script, stdout=events)
    until("the helper", lambda: scene.events, 60)
    helper = psutil.Process(int(scene.events[0]))
    process.terminate()
    process.wait(60)
    assert is_alive(helper)
    helper.kill()


@pytest.mark.skipif(not shutil.which("npm"), reason="npm is not installed")
def test_ctrl_c_reaches_the_application_behind_a_launcher_once(scene):
    add_launcher_files(scene)
    process = scene.tool("envconsul", command=["npm", "start"], has_terminal=True)
    os.write(scene.keyboard, b"\x03")
    assert (process.wait(60), scene.events) == (12, ["started", "drained"])


def test_a_foreground_application_can_ignore_sigquit(scene):
    ignore = "import signal; signal.signal(signal.SIGQUIT, signal.SIG_IGN)"
    (scene.folder / "app.py").write_text(ignore + APP)
    scene.script("plain", SCRIPTS)
    scene.tool("envconsul", kill_timeout="10m").send_signal(signal.SIGINT)
    scene.until("drained")


@pytest.mark.parametrize(
    ("tool", "script", "target"),
    [("envconsul", "entry point", "child"), ("pyconsul-template", "logged", "auto")],
)
def test_the_kill_timeout_first_asks_the_other_processes(
    scene, capfd, tool, script, target
):
    scene.script(script, SCRIPTS)
    scene.tool(tool, kill_timeout="0.2s", signal_target=target)
    put(scene.agent, app__v="2")
    scene.until("started", 2)
    assert scene.events == ["started", "drained", "trap", "started"]
    assert 'this delay, set exec.signal_target = "group"' in capfd.readouterr().err


def test_a_process_that_does_not_use_its_extra_time_is_killed(scene):
    scene.script("entry point", SCRIPTS)
    (scene.folder / "draining").touch()
    process = scene.tool("envconsul", kill_timeout="0.1s")
    tree = psutil.Process(process.pid).children(recursive=True)
    process.send_signal(signal.SIGINT)
    assert (process.wait(60), scene.events) == (12, ["started"])
    until("the exit", lambda: not any(map(is_alive, tree)))


MASTER = """
import os, signal, time
def note(text):
    with open("events", "a") as file:
        print(text, file=file)
signal.signal(signal.SIGINT, lambda *_: note("signalled"))
if os.fork() == 0:
    note("started")
time.sleep(120)
"""


@pytest.mark.parametrize("line", [f"exec {RUN}", f"{RUN} | cat"], ids=["plain", "log"])
def test_the_kill_timeout_limits_a_master_and_its_workers(scene, line):
    (scene.folder / "app.py").write_text(MASTER)
    scene.script("master", {"master": f"#!/bin/sh\n{line}\n"})
    process = scene.tool("envconsul", kill_timeout="1s")
    tree = psutil.Process(process.pid).children(recursive=True)
    process.send_signal(signal.SIGINT)
    scene.until("signalled")
    until("the kill", lambda: not any(map(is_alive, tree)), 5)
    assert (process.wait(60), scene.events) == (12, ["started", "signalled"])


def test_an_application_behind_an_unknown_launcher_gets_extra_time(scene):
    launcher = "import signal, subprocess; signal.signal(2, print)"
    launcher += f"; subprocess.call({RUN.split()})"
    keys = {"command": ["python", "-c", launcher], "kill_timeout": "0.2s"}
    process = scene.tool("envconsul", **keys)
    process.send_signal(signal.SIGINT)
    assert (process.wait(60), scene.events) == (12, ["started", "drained"])


def is_alive(process):
    with contextlib.suppress(psutil.Error):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


@pytest.mark.parametrize(
    ("tool", "script", "events"),
    [
        ("envconsul", "with a helper", ["drained", "trap"]),
        ("envconsul", "tail", ["trap", "drained"]),
        ("pyconsul-template", "nested", ["drained", "trap"]),
    ],
)
def test_a_forwarded_sigterm_reaches_the_command_behind_a_trap(
    scene, tool, script, events
):
    # As with nginx, the signal masks do not show whether this is a background job.
    handler = "import signal; signal.signal(signal.SIGQUIT, print)"
    (scene.folder / "app.py").write_text(handler + APP)
    scene.script(script, SCRIPTS)
    if tool == "envconsul":
        flags = "-prefix=app", "-exec-kill-timeout=0.2s"
        process = scene.run(tool, *flags, "./start.sh", "run")
        scene.until("started")
    else:
        process = scene.tool(tool, command="./start.sh run", kill_timeout="0.2s")
    time.sleep(0.2)
    process.terminate()
    process.wait(60)
    assert scene.events == ["started", *events]


@pytest.mark.parametrize("script", sampled(["job", "subshell job", "node job"], 1, 2))
def test_a_forwarded_sigterm_is_not_repeated_for_a_job(scene, capfd, script):
    if script == "node job" and not shutil.which("node"):
        pytest.skip("node is not installed")
    scene.script(script, SCRIPTS)
    (scene.folder / "app.js").write_text(NODE_APP)
    (draining := scene.folder / "draining").touch()
    flags = "-prefix=app", "-exec-kill-timeout=0.5s"
    process = scene.run("envconsul", *flags, "./start.sh", "run")
    scene.until("started")
    process.terminate()
    scene.until("trap")
    until("the warning", lambda: "has not stopped yet" in capfd.readouterr().err)
    draining.unlink()
    process.wait(60)
    last = "signalled" if script == "node job" else "drained"
    assert scene.events == ["started", "trap", last]


def test_the_leftovers_of_a_crashed_child_stop_before_its_restart(scene):
    scene.script("crash", SCRIPTS)
    scene.tool("pyconsul-template", restart="on-failure")
    (scene.folder / "crash").touch()
    scene.until("started", 2)
    assert scene.events == ["started", "drained", "started"]


def test_a_stop_during_that_cleanup_starts_no_child(scene, capfd):
    scene.script("crash", SCRIPTS)
    (draining := scene.folder / "draining").touch()
    scene.environ["CONSUL_TEMPLATE_LOG_LEVEL"] = "info"
    process = scene.tool("pyconsul-template", restart="on-failure")
    (scene.folder / "crash").touch()
    time.sleep(2)  # The backoff of the restart ends meanwhile.
    process.terminate()
    time.sleep(0.5)
    draining.unlink()
    process.wait(60)
    assert capfd.readouterr().err.count("started the") == 1


def test_a_failed_job_of_lock_finishes_its_log(scene):
    (scene.folder / "job.sh").write_text(
        "exec > >(sleep .5; sort > log) 2>&1\n"
        f"{RUN} &\n"
        "sleep 120 | (cat; echo uploaded >> events) &\n"
        "until grep -q started events; do sleep .1; done; echo failed; exit 1\n"
    )
    assert scene.lock("bash job.sh").wait(60) == 2
    assert {"draining", "failed"} <= {*(scene.folder / "log").read_text().split()}
    assert scene.events == ["started", "drained"]


# The trap does not exit, so the script would continue after SIGTERM.
UPLOAD = "trap '' PIPE; trap : TERM; : > ready; cat; sleep 2 & wait"
READY = "until test -e ready; do sleep .02; done"
PIPING = "from subprocess import *; upload = Popen(['sh', 'upload.sh'], stdin=PIPE)"


@pytest.mark.parametrize(
    "job",
    [
        f"exec >> log 2>&1; sh -c '{READY}; exit 1' > >(sh upload.sh)",
        f"exec > >(cat) 2>&1; exec 3> >(sh upload.sh); {READY}; exit 1",
        f"python -c \"{PIPING}; call('{READY}', shell=True); exit(1)\"",
        f"exec 2> >(cat); sh -c '{READY}; exit 1' > >(sh upload.sh)",
        f"sh -c '{READY}; exit 1' > >(sh upload.sh) 2> >(cat); exit",
        f"sh -c '{READY}; exit 1' > >(sh upload.sh) 2>&1; exit",
        f"exec > >(sh upload.sh); {READY}; exit 1",
        "exec 2> >(sleep 4)\n"
        f"python -c \"{PIPING}; call('{READY}', shell=True)\"; exit 1",
        f"exec 2> >(sleep 4); mkfifo p; sh upload.sh < p & ({READY}) > p; exit 1",
    ],
    ids=[
        "substitution",
        "with a log filter",
        "python",
        "error log",
        "both at once",
        "with its errors",
        "own output",
        "python and an error log",
        "FIFO and an error log",
    ],
)
def test_a_failed_job_of_lock_uploads_nothing(scene, job):
    (scene.folder / "upload.sh").write_text(f"{UPLOAD}; echo uploaded >> events")
    (scene.folder / "job.sh").write_text(job)
    assert scene.lock("bash job.sh").wait(60) == 2
    assert (scene.folder / "ready").exists()
    assert scene.events == []


@pytest.mark.parametrize(("code", "status"), [(0, 0), (1, 2)])
def test_the_manuals_pipeline_keeps_the_log_and_the_exit_status(scene, code, status):
    page = Path(__file__).parents[3] / "docs/reference/child-processes.md"
    section = page.read_text().partition("### Log filters")[2]
    pipeline = section.split("```")[1].partition("\n")[2]
    rules = policy("docs/how-to/use/locks.md", containing='"jobs/backup/"')
    scene.environ["CONSUL_HTTP_TOKEN"] = scene.agent.new_token(rules)
    job = scene.folder / "backup.sh"
    job.write_text(f"#!/bin/sh\nseq 50000; echo last >&2; exit {code}")
    job.chmod(0o755)
    process = scene.run("bash", "-c", pipeline, stdout=subprocess.DEVNULL)
    assert process.wait(60) == status
    lines = (scene.folder / "log").read_text().splitlines()
    assert lines[:50001] == [*map(str, range(1, 50001)), "last"]


IDLE_LOGS = [
    'if [ "$LOG" ]; then exec > >(tee -a "$LOG") 2>&1; fi',
    ": 2> >(sh filter.sh); wait $!",
    "if false; then mkfifo log; cat < log & exec > log 2>&1; fi",
]
UPLOADS = [
    "python dump.py",
    f"mkfifo p; sh upload.sh < p & ({READY}) > p",
    f"echo half | (sh upload.sh; :) & {READY}",
]
UNLOGGED = [
    *(f"{log}\n{upload}" for log in IDLE_LOGS for upload in UPLOADS),
    f"false && exec > >($FILTER) 2>&1\n{UPLOADS[1]}",
    f'false && exec > >(gzip > "$LOG") 2>&1\n{UPLOADS[2]}',
    "false && exec > >(cronolog job.log) 2>&1\npython dump.py",
    "log() { sort; }; false && exec > >(log) 2>&1\npython dump.py",
    "false && exec > >($FILTER) 2>&1\npython dump.py",
    "false && exec > >(absent --stamp) 2>&1\npython dump.py",
    f'false && mkfifo "$LOG" && exec > "$LOG" 2>&1\n{UPLOADS[1]}',
    f"TO='sh upload.sh'; exec > >($TO; :) 2>&1; {READY}",
]


@pytest.mark.parametrize(
    "job", sampled(UNLOGGED, 0, 2, 3, 7, 9, 10, 11, 12, 13, 15, 16)
)
def test_an_unused_or_finished_log_spares_no_uploader(scene, job):
    (scene.folder / "filter.sh").write_text("cat")
    (scene.folder / "dump.py").write_text(f"{PIPING}; call('{READY}', shell=True)")
    test_a_failed_job_of_lock_uploads_nothing(scene, f"{job}\nexit 1")


def test_a_failed_jobs_reader_is_suspended_until_it_has_its_signal(scene):
    """A test of the reader's speed would be a race, so the reader reports SIGCONT."""
    reader = "trap 'echo continued >> events' CONT; : > ready; cat; sleep 1 & wait"
    (scene.folder / "filter.sh").write_text(reader)
    (scene.folder / "job.sh").write_text(f"exec 2> >(sh filter.sh); {READY}; exit 1")
    assert scene.lock("bash job.sh").wait(60) == 2
    assert scene.events[0] == "continued"


@pytest.mark.parametrize(
    "redirection",
    [
        "exec 2> >(sh filter.sh)",
        "exec 2> >(sh filter.sh $(date +%s)) 1> >(tee >(cat))",
        "mkfifo p; sh filter.sh < p & exec > p 2>&1",
        'p=$(mktemp -u -p .); mkfifo "$p"; tee log < "$p" & exec &> "$p"; rm "$p"',
        "stamp() { sh filter.sh; }; exec > >(stamp) 2>&1",
        "f() { awk '{ print }' | sh filter.sh;}; g() { f; :; }; exec > >(g; :) 2>&1",
        "exec > >(exec sh -c 'sleep .3; cat > log; :') 2>&1",
        "exec > >(env nice sh -c 'sleep .3; cat > log') 2>&1",
        "exec > >(cat | sh filter.sh) 2>&1",
        'exec > >(echo "$(sh filter.sh)") 2>&1',
    ],
)
def test_a_log_filter_of_an_included_file_finishes(scene, redirection):
    (scene.folder / "filter.sh").write_text("sleep .3; cat > log")
    (scene.folder / "bin").mkdir()
    (scene.folder / "bin/logging").write_text(redirection)
    (scene.folder / "bin/job").write_text('. "${0%/*}/logging"; echo full >&2; exit 1')
    assert scene.lock("env bash bin/job").wait(60) == 2
    assert (scene.folder / "log").read_text() == "full\n"


INDIRECT_LOGS = [
    "exec > >(exec bin/wrapper > log) 2>&1",
    "exec > >(exec bin/script > log) 2>&1",
    "exec > >(exec ${UNSET:-cat} > log) 2>&1",
    "ts() { exec sort; }; exec > >(ts > log) 2>&1",
    "function cat { exec sort; }; exec > >(cat > log) 2>&1",
]


@pytest.mark.parametrize("redirection", sampled(INDIRECT_LOGS, 0, 1, -1))
def test_a_log_filter_that_is_named_indirectly_finishes(scene, redirection):
    (folder := scene.folder / "bin").mkdir()
    (folder / "interpreter").symlink_to(shutil.which("awk"))
    for name, text in {
        "wrapper": "#!/bin/sh\nexec sort",
        "script": "#!bin/interpreter -f\nEND { for (i = 0; i < NR; i++) print i }",
    }.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    # A full pipe makes the job wait for its reader, and sleep keeps the pipe open.
    (folder / "job").write_text(f"{redirection}\nseq 50000; sleep 60 & exit 1")
    assert scene.lock("bash bin/job").wait(60) == 2
    assert (scene.folder / "log").read_text().count("\n") == 50000


def test_a_log_filter_that_has_not_opened_its_input_finishes(scene):
    """The filter stays runnable until SIGCONT, like one that was not scheduled."""
    (scene.folder / "filter.sh").write_text(
        "trap 'go=1' CONT; : > ready; until [ $go ]; do :; done\n"
        "exec <&3; sleep .3; cat > log"
    )
    (scene.folder / "job.sh").write_text(
        f"exec 2> >(exec bash filter.sh 3<&0 </dev/null)\n"
        f"{READY}; echo full >&2; exit 1"
    )
    assert scene.lock("bash job.sh").wait(60) == 2
    assert (scene.folder / "log").read_text() == "full\n"


@pytest.mark.parametrize(
    "job",
    [
        "exec 2> >(logger); echo half > >(cat > file)",
        'python -c "import os, subprocess\n'
        "p = subprocess.Popen(['bin/cat'], stdin=-1, stdout=open('file', 'w'))\n"
        "os.dup2(p.stdin.fileno(), 2)\nexit('half')\"",
    ],
    ids=["two log programs", "dup2"],
)
def test_the_readers_that_the_manual_lists_are_spared(scene, job):
    (programs := scene.folder / "bin").mkdir()
    for name in ("cat", "logger"):  # These are still running when the job has failed.
        (programs / name).write_text("#!/bin/sh\nsleep .5; /bin/cat")
        (programs / name).chmod(0o755)
    (scene.folder / "job.sh").write_text(f'PATH="$PWD/bin:$PATH"\n{job}\nexit 1')
    assert scene.lock("bash job.sh").wait(60) == 2
    assert (scene.folder / "file").read_text() == "half\n"
