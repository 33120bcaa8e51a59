"""Checks that apply to every architecture and C library."""

from .roots import MOUNT


def check_pid_1(root, tool, flags, tree=MOUNT):
    """The tool restarts its child, reaps an orphan and stops on SIGTERM."""
    root.path("in.ctmpl").write_text('limit={{ key "app/limit" }}')
    root.path("app").write_text("""
        if [ -e variables ]; then . ./variables; fi
        trap 'echo "stopped $limit"; exit 0' INT TERM
        (sleep 0.2 & echo $! > orphan)
        touch started-$limit
        while :; do sleep 0.1; done
    """)
    steps = f"""
        start_agent
        pyconsul kv put app/limit 1 >&2
        (
            trap 'kill -TERM 1' EXIT
            eventually test -e started-1
            cat /proc/1/comm
            eventually test ! -e /proc/$(cat orphan)
            pyconsul kv put app/limit 2 >&2
            eventually test -e started-2
        ) &
        exec '{tree}/bin/{tool}' {flags}
    """
    output = root.run(steps, "--as-pid-1")
    assert output == f"{tool[:15]}\nstopped 1\nstopped 2\n", output


def check_watchdog(root, tree=MOUNT):
    """The watchdog stops the processes of a lock holder that is killed."""
    root.run(f"""
        start_agent
        '{tree}/bin/pyconsul' lock job 'sleep 600 & echo $! > job; wait' 2> lock.log &
        eventually test -s job
        eventually eval 'grep -qa "watchdog[.]py" /proc/[0-9]*/cmdline'
        kill -0 $(cat job)
        kill -KILL $!
        eventually test ! -e /proc/$(cat job)
    """)


def check_unlimited_stack(root, tool):
    """Deep nesting is rejected as it is with the default stack."""
    root.path("deep.j2").write_text(
        '{{ ("[" * 1000000 ~ "]" * 1000000) | parse_json | length }}'
    )
    output = root.run(f"""
        ulimit -s hard
        fails {tool} -once -dry -template=/deep.j2:/out 2>&1
    """)
    assert "Stack overflow" in output, output
