"""Diffs of KV values: exact when they fit, and bounded for any input."""

from random import Random

import pytest
from call_counter import CallCounter

from pyconsul.ui.kv.text_diff import changes
from pyconsul.ui.kv.value_diff import compare


def marked(diff):
    return [(x.kind, x.text[slice(*x.mark)]) for x in diff.lines if x.kind in "+-"]


@pytest.mark.parametrize("seed", range(4))
def test_a_diff_that_fits_turns_the_old_value_into_the_new_one(seed):
    random = Random(seed)
    for _ in range(100):
        old, new = (random.choices("abcd", k=random.randrange(12)) for _ in "12")
        values = ("".join(f"{x}\n" for x in side).encode() for side in (old, new))
        whole = compare(*(values := list(values)), 400, 100)
        removed = {x.old for x in whole.lines if x.kind == "-"}
        result = [line for n, line in enumerate(old, 1) if n not in removed]
        for line in whole.lines:
            if line.kind == "+":
                result.insert(line.new - 1, line.text)
        assert (result, whole.more) == (new, 0)
        brief = compare(*values, 5, 100)
        assert len(brief.lines) <= 5
        assert len(marked(brief)) + brief.more == len(marked(whole))


def test_a_change_is_found_in_one_long_line():
    old = b'{"a":"' + b"x " * 120_000 + b'","pool":7391,"b":"' + b"y " * 120_000
    diff = compare(old, old.replace(b"7391", b"7392"), 16, 240)
    assert marked(diff) == [("-", "7391"), ("+", "7392")]
    assert max(len(line.text) for line in diff.lines) < 200


def test_a_long_removal_leaves_room_for_what_was_added():
    diff = compare(b"old\n" * 100, b"new\n" * 100, 16, 240)
    assert ("".join(x.kind for x in diff.lines), diff.more) == ("-" * 8 + "+" * 8, 184)


@pytest.mark.parametrize(
    ("old", "new", "added"),
    [
        (b"ab\n", "a\u202eb\n".encode(), "a\\u202eb"),
        (b"a\n", b"a\r\n", "a  (the line ending changed)"),
        (bytes(40), bytes(39) + b"\xff", "000020  00 00 00 00 00 00 00 ff"),
        (b"text", b"\xfe", "000000  fe"),
    ],
)
def test_invisible_and_binary_changes_are_shown(old, new, added):
    [line] = [line for line in compare(old, new, 16, 240).lines if line.kind == "+"]
    assert line.text.startswith(added)


def test_costly_values_are_bounded():
    noise = Random(1).randbytes
    assert compare(b"\n" * 500_000, b"", 16, 240) is None
    assert len(compare(noise(500_000), noise(500_000), 16, 240).lines) == 16
    # Without a limit, difflib compares these lines 80 million times.
    old, new = ["x", *"a" * 700, "y"], [*"ab" * 700]
    result = list(old)
    with CallCounter() as calls:
        found = changes(old, new)
    assert calls.count < 3_000_000
    for start, end, lines in reversed(found):
        result[start:end] = lines
    assert result == new
