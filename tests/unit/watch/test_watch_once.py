"""``watch -once`` treats its command alike with and without the event loop."""

import json
import signal

import pytest
from watch_mains import watch_main
from watch_process import KEY, PAIR, Command, put, until

STOPPED = "The watch was stopped before it had finished.\n"
LOOP = "while :; do sleep 0.05; done"


@pytest.fixture(params=["first request", "retry"])
def once(request, agent, tmp_path):
    """Start the command. After a failed first request, the runner handles the watch."""
    put(agent, 0, 5)
    if request.param == "retry":
        agent.failures += [(200, "null"), (500, "No cluster leader")]
    return lambda *words: Command(tmp_path, "-once", *words)


def ending(command):
    return command.wait(), command.out.read_text(), command.err.read_text()


def test_a_missing_key_is_null(agent, once):
    agent.put("/v1/kv/w", b"", index=7, status=404)
    with once(*KEY, "cat; echo $CONSUL_INDEX") as command:
        assert ending(command) == (0, "null\n7\n", "")


def test_a_large_input_is_complete_and_need_not_be_read(agent, once):
    pairs = [PAIR | {"Key": f"p/{number}"} for number in range(5000)]
    agent.put("/v1/kv/p/", pairs, index=6)
    with once("-type=keyprefix", "-prefix=p/", "cat") as command:
        assert len(json.loads(ending(command)[1])) == len(pairs)
    # The background process keeps the input open, and outlives the watch.
    script = "exec 3<&0; (until [ -e $OUT/go ]; do sleep 0.05; done; rm $OUT/go) &"
    with once("-type=keyprefix", "-prefix=p/", script) as command:
        go = command.out.with_name("go")
        try:
            assert ending(command) == (0, "", "")
        finally:
            go.touch()
    until(lambda: not go.exists())


def test_a_program_that_cannot_start(once):
    with once(*KEY, "-shell=false", "/no/program") as command:
        error = "fork/exec /no/program: no such file or directory"
        assert ending(command) == (1, "", f"Error starting handler: {error}\n")


def test_the_timeout_stops_the_command(once):
    with once(*KEY, "-handler-timeout=200ms", LOOP) as command:
        assert ending(command) == (1, "", "Error executing handler: timed out\n")


@pytest.mark.parametrize("name", ["INT", "TERM"])
def test_a_stop_signal_is_forwarded_and_is_no_success(once, name):
    script = f"exec 2>&-; trap 'echo {name}; exit 3' {name}; echo ready; {LOOP}"
    with once(*KEY, script) as command:
        command.until("ready")
        command.process.send_signal(signal.Signals[f"SIG{name}"])
        error = "Error executing handler: exit status 3\n"
        assert ending(command) == (1, f"ready\n{name}\n", error + STOPPED)


def test_a_command_that_ignores_the_stop_signal_is_terminated(once):
    script = f"exec 2>&-; trap '' INT; trap 'echo TERM; exit' TERM; echo ready; {LOOP}"
    with once(*KEY, script) as command:
        command.until("ready")
        command.process.send_signal(signal.SIGINT)
        assert ending(command) == (1, "ready\nTERM\n", STOPPED)


def test_a_stop_before_the_first_result_is_no_success(agent, tmp_path):
    agent.put("/v1/kv/w", b"No cluster leader", status=500)
    with Command(tmp_path, "-once", *KEY, "echo called") as command:
        command.until("Watch errored", command.err)
        command.process.terminate()
        status, output, errors = ending(command)
        assert (status, output, errors.endswith(STOPPED)) == (1, "", True)


def test_orphans_are_reaped_while_the_command_runs(agent, tmp_path, monkeypatch):
    put(agent, 0, 5)
    reaping = tmp_path / "reaping"
    monkeypatch.setattr("pyconsul_watch.once.reap_orphans", reaping.touch)
    assert watch_main(["-once", *KEY, f"test -e {reaping}"]) == 0
