from __future__ import annotations

import random

from hypothesis import given, settings
from hypothesis import strategies as st
from scale import scaled

from pyconsul.state.memdb import ordered
from pyconsul.state.memdb.ordered import OrderedTable, finish_truncated_list

KEYS = st.text(alphabet="ab/\U0010ffff", max_size=5)


def cut(keys: list[str], prefix: str, separator: str) -> list[str]:
    """Roll keys up one by one."""
    found: dict[str, None] = {}
    for key in keys:
        at = key.find(separator, len(prefix))
        found[key if at < 0 else key[: at + len(separator)]] = None
    return list(found)


def filled(model: dict[str, int]) -> OrderedTable[int]:
    table: OrderedTable[int] = OrderedTable(int, size_of=int)
    for key, value in model.items():
        table.load(key, value)
    return table


@given(
    st.dictionaries(KEYS, st.integers(1, 5)),
    st.lists(st.tuples(st.integers(0, 9), KEYS, KEYS), max_size=60),
    st.sampled_from(["/", "a", "//", "ab"]),
    st.sampled_from([2, 3, 1024]),
)
@settings(max_examples=scaled(100, 400, quick=25), deadline=None)
def test_it_agrees_with_a_plain_dict(
    first: dict[str, int],
    steps: list[tuple[int, str, str]],
    separator: str,
    size: int,
):
    chunk, ordered.CHUNK = ordered.CHUNK, size
    try:
        table, model = filled(first), dict(first)
        for index, (step, key, prefix) in enumerate(steps, 3):
            below = sorted(key for key in model if key.startswith(prefix))
            if step < 5:
                # An undone write brings an older value back.
                model[key] = index if index % 3 else 1
                table.put(key, model[key])
            elif step < 8 and key in model:
                assert table.remove(key) == model.pop(key)
            elif step == 8:
                taken = table.pop_prefix(prefix)
                assert [key for chunk in taken for key in chunk.keys] == below
                assert all(chunk.size == sum(chunk.values) for chunk in taken)
                if index % 2:
                    table.reinsert(taken)
                else:
                    model = {k: v for k, v in model.items() if k not in below}
            elif step == 9:
                model = {k: v for k, v in model.items() if v > index // 2}
                for _ in table.sweep(index // 2):
                    pass
            below = sorted(key for key in model if key.startswith(prefix))
            assert table.keys(prefix) == below
            assert table.values(prefix) == [model[key] for key in below]
            assert table.max_index(prefix) == max((model[k] for k in below), default=0)
            found, left = table.list_truncated(prefix, separator, index % 5 or 999)
            for _ in finish_truncated_list(found, left, prefix, separator):
                pass
            assert found == cut(below, prefix, separator)
            assert table.get(key) == model.get(key)
            assert len(table) == len(model)
        assert all(part.size == sum(part.values) for part in table.pop_prefix(""))
    finally:
        ordered.CHUNK = chunk


def test_many_keys_cross_chunks():
    names = [f"k/{i * 7919 % 20011:06d}" for i in range(20000)]
    table: OrderedTable[int] = OrderedTable(int)
    for name in names:
        table.put(name, 1)
    assert table.keys() == sorted(names)
    for name in names[::3]:
        table.remove(name)
    left = sorted(set(names) - set(names[::3]))
    assert table.keys("k/0") == [name for name in left if name.startswith("k/0")]
    assert table.keys() == left
    assert table.list_truncated("", "/", 9) == (["k/"], [])


def test_a_table_may_be_written_while_it_is_swept():
    chance, model = random.Random(1), {f"{n:05}": n for n in range(20_000)}
    table = filled(model)
    for _ in table.sweep(15_000):
        name, new = f"{chance.randrange(20_000):05}", 20_000 + len(model)
        table.put(name, new)
        model[name] = new
        prefix = f"{chance.randrange(200):03}"
        table.pop_prefix(prefix)
        model = {k: v for k, v in model.items() if not k.startswith(prefix)}
    assert table.keys() == sorted(k for k, v in model.items() if v > 15_000)
