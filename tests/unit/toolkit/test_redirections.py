"""Which redirections of a failed job carry a log, whose reader can finish."""

import pytest

from pyconsul_toolkit.signalling.redirections import log_pipes, writes_data

STAMP = 'while IFS= read -r line; do echo "$(date +%T); $line"; done >> job.log'


def has_only_logs(text):
    return log_pipes(text) > 0 and not writes_data(text)


@pytest.mark.parametrize(
    "text",
    [
        "exec > >(stamp) 2>&1",
        "exec > >(stamp)\nexec 2>&1",
        "exec &> >(stamp)",
        "exec 3>&1 1> >(stamp) 2>&1",
        "{ dump; } > >(stamp) 2>&1",
        "dump 2> >(stamp)",
        "exec > >(logger -t 'out; err') 2> >(stamp)",
        "exec > >(tee >(cat) | /usr/bin/logger)",
        f"exec > >({STAMP})",
        f"dump > >({STAMP}) 2>&1",
        "dump > >(stdbuf -oL sed 's/^/job: /' | tee -a job.log >&2) 2>&1",
        "dump &> >(TZ=UTC ts >> job.log 2>&1)",
        'mkfifo -m 600 "$dir/p"; stamp < "$dir/p" & exec > "${dir}/p" 2>&1',
        "os.dup2(stamp.stdin.fileno(), 1)\nos.dup2(stamp.stdin.fileno(), 2)",
    ],
)
def test_a_log_is_recognized(text):
    assert has_only_logs(text)


@pytest.mark.parametrize(
    "text",
    [
        "dump > >(upload)",
        "dump > >(upload) 2>&1",
        "dump &> >(upload)",
        "dump > >(tee copy | upload) 2>&1",
        "dump > >(tee >(upload)) 2>&1",
        "dump > >(cat > part && mv part backup) 2>&1",
        'dump > >("$UPLOAD") 2>&1',
        'dump > >(while read -r row; do insert "$row"; done) 2>&1',
        "exec > >(upload); dump",
        "exec > >(upload) 2> >(logger); dump",
        "exec 2>&1; { dump; } > >(upload)",
        "exec 2>&1; exec > >(upload); dump",
        "exec 2>&1 > >(upload); dump",
        "{ dump a; dump b; } > >(upload)",
        "exec > >(logger) 2>&1; dump > >(upload) 2>&1",
        "mkfifo p; upload < p & exec > p; dump",
        "mkfifo p 2>/dev/null; exec > job.log 2>&1; upload < p & dump > p",
        "os.dup2(upload.stdin.fileno(), 1)",
    ],
)
def test_a_stream_that_could_be_a_backup_is_no_log(text):
    assert not has_only_logs(text)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("exec > >(tee >(logger) log) 2>&1", 1),
        ("if quiet; then exec &> >(logger); else exec > >(tee log) 2>&1; fi", 1),
        ("exec 1> >(logger)\nexec 2> >(logger -p err)", 2),
        ("mkfifo out err data; exec > out 2> err; dump > data", 2),
    ],
)
def test_a_script_has_one_log_pipe_for_each_stream(text, count):
    assert log_pipes(text) == count
