"""The tools stop and reload real servers in every command form, with known limits."""

import contextlib
import itertools
import json
import os
import shlex
import signal
import sys
import time

import polling
import psutil
import pytest
from envconsul_process import put
from real_programs import (
    FORMS,
    PROGRAMS,
    TOOLS,
    Apache,
    Celery,
    PhpFpm,
    assert_gone,
    descendants,
    installed,
    kill_all,
    write_script,
)
from scale import is_thorough, sampled
from supervised_scene import RUN, Scene
from system_features import is_gone, needs_proc

pytestmark = needs_proc
ENVCONSUL, TEMPLATE = TOOLS
SAMPLE = [
    ("php-fpm", "word", ENVCONSUL),
    ("php-fpm", "string", ENVCONSUL),
    ("php-fpm", "script", TEMPLATE),
    ("php-fpm", "shell string", TEMPLATE),
    ("nginx", "list", TEMPLATE),
    ("nginx", "script as word", ENVCONSUL),
    ("gunicorn", "word", ENVCONSUL),
    ("celery", "word", ENVCONSUL),
    ("celery", "script as word", ENVCONSUL),
    ("timeout", "script", ENVCONSUL),
    ("su", "shell string", TEMPLATE),
]
MATRIX = list(itertools.product(PROGRAMS, FORMS, TOOLS))


@pytest.fixture
def scene(tmp_path, agent):
    with contextlib.ExitStack() as cleanup:
        yield Scene(tmp_path, agent, cleanup)


def signals_workers(form, tool):
    """A string that a shell runs signals the whole group, as in the originals."""
    return form == "shell string" or (form, tool) == ("string", ENVCONSUL)


def test_the_sample_has_every_program_form_and_tool():
    assert [*map(set, zip(*SAMPLE, strict=True))] == [{*PROGRAMS}, {*FORMS}, {*TOOLS}]


@pytest.mark.parametrize(("name", "form", "tool"), MATRIX if is_thorough() else SAMPLE)
def test_a_change_and_a_stop_leave_nothing_and_lose_no_work(scene, name, form, tool):
    server = PROGRAMS[name](scene)
    server.start(tool, server.command(form))
    keeps_work = not (name == "celery" and signals_workers(form, tool))

    def interrupt(action):
        if server.drains:
            assert server.finishes_work(action) == keeps_work, server.log.read_text()
        else:
            action()

    old, masters = server.processes(), server.masters()
    if server.reloads:
        server.set_release(2)
    else:
        interrupt(lambda: server.set_release(2))
        assert_gone(old)
    server.until_serves(2)
    assert len(masters) == len(server.masters()) == 1
    assert (server.masters() == masters) == server.reloads

    interrupt(server.stop)
    server.tool.wait(60)
    assert_gone(server.seen)
    assert not (scene.folder / "continued").exists()


@pytest.mark.parametrize("form", sampled(FORMS, 4))
def test_php_fpm_is_restarted_and_stopped_on_a_terminal(scene, form):
    server = PhpFpm(scene)
    server.start(ENVCONSUL, server.command(form), has_terminal=True)
    old = server.processes()
    assert server.finishes_work(lambda: server.set_release(2))
    assert_gone(old)
    server.until_serves(2)
    server.stop()
    server.tool.wait(60)
    assert_gone(server.seen)


def test_php_fpm_is_stopped_without_a_shell(scene):
    put(scene.agent, **{"app/log-level": "info"})  # A shell would drop this name.
    server = PhpFpm(scene)
    line = f"import os; os.execv({server.argv[0]!r}, {server.argv})"
    server.start(ENVCONSUL, write_script(scene.folder / "start", line, sys.executable))
    assert server.finishes_work(server.stop)
    server.tool.wait(60)
    assert_gone(server.seen)


def test_the_watchdog_of_a_killed_tool_stops_php_fpm(scene):
    server = PhpFpm(scene)
    server.start(TEMPLATE, server.command("script"))
    polling.until(lambda: len(psutil.Process(server.tool.pid).children()) == 2)
    server.processes()
    server.tool.kill()
    assert_gone(server.seen)


def test_the_kill_timeout_kills_php_fpm_and_its_busy_worker(scene):
    server = PhpFpm(scene)
    server.start(ENVCONSUL, server.command("string"), kill_timeout="0.2s")
    server.begin()
    server.stop()
    server.tool.wait(60)
    assert_gone(server.seen)


# Timeouts


def time_out_exec_job(scene, agent, seconds):
    flags = f"-timeout={seconds}s", f"{scene.folder}/job"
    return scene.run("pyconsul", "exec", *flags)


def time_out_check(scene, agent, seconds):
    check = {"Name": "job", "Args": [f"{scene.folder}/job"], "Timeout": f"{seconds}s"}
    # The first run starts at a random time within the interval.
    agent.put(
        "/v1/agent/check/register", json.dumps(check | {"Interval": "1s"}).encode()
    )


def time_out_handler(scene, agent, seconds, *flags):
    flags = "-type=key", "-key=app/v", f"-handler-timeout={seconds}s", *flags
    return scene.run("pyconsul", "watch", *flags, "./job")


def time_out_single_handler(scene, agent, seconds):
    return time_out_handler(scene, agent, seconds, "-once")


def time_out_command(scene, agent, seconds):
    template = {"contents": "1", "destination": f"out-{seconds}", "command": "./job"}
    settings = {"template": template | {"command_timeout": f"{seconds}s"}}
    (scene.folder / "c.json").write_text(json.dumps(settings))
    return scene.run(TEMPLATE, "-config=c.json", "-once")


def steps(server):
    php, timeout = shlex.join(server.argv), f"{installed('timeout')} 1h"
    su = f"{installed('su')} -c"
    return {
        "php-fpm": php,
        "timeout": f"{timeout} sh -c '{php}; exit'",
        "su": f"{su} '{php}; exit'",
    }


TIMEOUTS = [
    time_out_exec_job,
    time_out_check,
    time_out_handler,
    time_out_single_handler,
    time_out_command,
]


@pytest.mark.open_agent
@pytest.mark.parametrize(
    ("run", "step"),
    sampled(itertools.product(TIMEOUTS, ("php-fpm", "timeout", "su")), 1, 5, 6, 14),
)
def test_a_timeout_leaves_only_a_detached_helper(agents, tmp_path, run, step):
    if step == "su" and os.getuid():
        pytest.skip("su needs root")
    settings = "disable_remote_exec = false enable_script_checks = true"
    agent = agents("-dev", f"-hcl={settings}")
    with contextlib.ExitStack() as cleanup:
        server = PhpFpm(scene := Scene(tmp_path, agent, cleanup))
        server.from_environment = "1"
        server.configure()
        write_script(
            tmp_path / "job",
            f"cd {tmp_path}; echo $$ > job.pid\n"
            f"setsid sleep 120 >/dev/null 2>&1 & echo $! > helper.pid\n"
            f"{steps(server)[step]}\ntouch continued",
            "bash",
        )

        def read(name):
            return psutil.Process(int((tmp_path / name).read_text()))

        # On a busy machine, a short timeout can expire before the step has started.
        for seconds in (2, 10, 40):
            (tmp_path / "helper.pid").unlink(missing_ok=True)
            tool = run(scene, agent, seconds)
            errors = OSError, ValueError, psutil.Error
            with contextlib.suppress(AssertionError, psutil.Error):
                helper = polling.until(
                    lambda: read("helper.pid"), "", seconds * 3, errors
                )
                server.seen.add(helper)
                job = read("job.pid")
                polling.until(
                    lambda: server.submit().close() or 1, "", seconds, OSError
                )
                server.seen.update(started := {job, *descendants(job)})
                if any("php-fpm" in each.name() for each in started):
                    break
            if tool:
                tool.terminate()
                tool.wait(60)
        else:
            pytest.fail("the step has not started")
        (tmp_path / "job").unlink()  # A check would run it again.
        polling.until(lambda: is_gone(job.pid), "the timeout", seconds + 60)
        assert_gone(started - {helper})
        assert not is_gone(helper.pid)
        assert not (tmp_path / "continued").exists()


# Processes that are meant to survive


def helper_pid(scene):
    path = scene.folder / "helper.pid"
    pid = polling.until(lambda: int(path.read_text()), path, 60, (OSError, ValueError))
    scene.cleanup.callback(kill_all, [psutil.Process(pid)])
    return pid


def survives(scene, tool, **keys):
    """Stop the tool, and return whether the helper has outlived the application."""
    process = scene.tool(tool, kill_signal="SIGTERM", **keys)
    pid = helper_pid(scene)
    process.send_signal(signal.SIGINT)
    process.wait(60)
    time.sleep(0.1)  # SIGKILL needs time to take effect.
    return not is_gone(pid)


HELPER = "sh -c 'echo $$ > helper.pid; exec sleep 120'"
HAPROXY = "global\n  pidfile helper.pid\nlisten a\n  bind unix@a.sock\n"
DETACHED = {
    "before": f"setsid {HELPER} &\n{RUN}",
    "after": f"{RUN} &\nsetsid {HELPER} &\nwait",
    "forked": f"setsid --fork {HELPER}\n{RUN}",
    "haproxy": f"haproxy -D -q -f haproxy.cfg\n{RUN}",
    "before exec": f"setsid {HELPER} &\nexec {RUN}",
}


@pytest.mark.parametrize(
    ("script", "shell", "tool"),
    sampled(itertools.product(DETACHED, ("dash", "bash"), TOOLS), 0, 7, 10, 13, 16),
)
def test_a_detached_process_survives_a_stop(scene, script, shell, tool):
    if script == "haproxy":
        installed("haproxy")
        (scene.folder / "haproxy.cfg").write_text(HAPROXY)
    command = write_script(scene.folder / "start", f"{DETACHED[script]}\nexit", shell)
    assert survives(scene, tool, command=command)
    assert scene.events == ["started", "drained"]


def test_haproxy_survives_the_command_that_started_it(scene):
    (scene.folder / "haproxy.cfg").write_text(HAPROXY)
    command = f"{installed('haproxy')} -D -q -f haproxy.cfg; sleep 120"
    template = {"contents": "1", "destination": "out", "command": command}
    (scene.folder / "c.json").write_text(json.dumps({"template": template}))
    tool = scene.run(TEMPLATE, "-config=c.json")
    pid = helper_pid(scene)
    polling.until(lambda: any(each.name() == "sleep" for each in descendants(tool)))
    started = descendants(tool)
    tool.send_signal(signal.SIGINT)
    tool.wait(60)
    assert_gone(started)
    assert not is_gone(pid)


# The limits that the manual states


@pytest.mark.parametrize(
    "script",
    [
        "sleep 120 &\n{php}\nexit",
        "{php} &\nexec sleep 120",
        "{php} -D\nsleep 120",
    ],
    ids=["next to a sidecar", "before exec", "daemon"],
)
def test_php_fpm_is_missed(scene, script):
    server = PhpFpm(scene)
    php = shlex.join([*server.argv, "-g", f"{scene.folder}/pid"])
    text = script.format(php=php.replace(" -F", "") if "-D" in script else php)
    command = [write_script(scene.folder / "start", text)]
    server.start(ENVCONSUL, command, kill_signal="SIGTERM", kill_timeout="0.2s")
    master = psutil.Process(int((scene.folder / "pid").read_text()))
    server.seen.update([master, *master.children()])
    server.stop()
    server.tool.wait(60)
    assert server.begin().finish()


def test_sigkill_misses_a_worker_with_its_own_group(scene):
    master = (
        "import signal, subprocess; signal.signal(15, lambda *_: None)\n"
        f"worker = subprocess.Popen({shlex.split(HELPER)}, process_group=0)\n"
        "open('events', 'w').write('started'); worker.wait()"
    )
    (scene.folder / "app.py").write_text(master)
    assert survives(scene, ENVCONSUL, command=RUN.split(), kill_timeout="0.2s")


def test_a_string_with_arguments_loses_the_task_of_celery(scene):
    server = Celery(scene)
    server.start(ENVCONSUL, server.command("string"))
    assert not server.finishes_work(server.stop)


@pytest.mark.parametrize("has_terminal", [False, True])
def test_the_stop_of_apache_ends_the_tool_only_on_a_terminal(scene, has_terminal):
    server = Apache(scene)
    server.start(ENVCONSUL, server.command("list"), has_terminal=has_terminal)
    server.set_release(2)
    if has_terminal:
        server.tool.wait(60)
    else:
        server.until_serves(2)
        server.stop()
        server.tool.wait(60)
    assert_gone(server.seen)
