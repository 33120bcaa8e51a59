"""An agent counts the starts that follow no orderly stop."""

from pyconsul.agent.crash_history import FILE, CrashHistory


def start(directory, now):
    history = CrashHistory(str(directory), lambda: now)
    history.record_start()
    return history


def test_crashes_count_for_half_an_hour_or_until_an_orderly_stop(tmp_path):
    counts = [start(tmp_path, now).recent() for now in (0, 10, 20, 30, 1825)]
    assert counts == [0, 1, 2, 3, 2]
    start(tmp_path, 1826).record_stop()
    assert start(tmp_path, 1827).recent() == 0


def test_a_damaged_or_unwritable_file_does_not_prevent_the_start(tmp_path):
    (tmp_path / FILE).write_bytes(b"\0\xff 5 " + b"9" * 5000)
    assert start(tmp_path, 10).recent() == 2
    assert start(tmp_path / "missing", 10).recent() == 0
