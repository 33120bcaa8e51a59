"""Which changes of an HAProxy configuration need a reload, and races with a reload."""

import asyncio
import contextlib
from random import Random

import pytest
from scale import scaled
from shared_fixtures import asyncio_only  # noqa: F401

from pyconsul_template.actions.haproxy import client
from pyconsul_template.actions.haproxy.diff import Outline, changed_backends
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.plan import validate
from pyconsul_template.actions.haproxy.state import parse_state

OLD = """\
global
    stats socket /run/s
defaults
    mode http
backend web
    server a 10.0.0.1:80 check weight 5   # the first
    server b 10.0.0.2:80 check
backend other
    server a [::1]:81
"""


def outcome(old, new):
    """Return the changed backends, or the reason for a reload."""
    try:
        pairs = [*filter(None, changed_backends(old.encode(), new.encode()))]
        for pair in pairs:
            validate(Outline(new.encode(), b"").backend(*pair))
    except ReloadRequiredError as error:
        return error.reason
    return [pair[0].backend for pair in pairs]


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("# the first", "# it's another", []),
        ("global", "# made at noon\n\nglobal", []),
        ("server a", "server c", ["web", "other"]),
        ("mode http", "mode tcp", "configuration"),
        ("backend other", "backend another", "configuration"),
        ("server b ", "server a ", "configuration"),
        ("check weight 5", "check inter 1s weight 5", "server"),
        ("10.0.0.1:80", "web.example:80", "server"),
        ("10.0.0.1:80", "10.0.0.1", "server"),
        ("10.0.0.1:80", "10.0.0.1:+1", "server"),
        ("weight 5", "weight 257", "server"),
        ("weight 5", "weight", "server"),
        ("weight 5", "weight '6'", ["web"]),
        ("b 10.0.0.2:80", 'c 10.0.0.2:80 maxconn "5"', ["web"]),
        ("b 10.0.0.2:80", "c 10.0.0.2:80 future-keyword", "server"),
        ("b 10.0.0.2:80", """c 10.0.0.2:80 cookie "a'b'c" """, "server"),
        # No name or option becomes a command.
        ("server b", "server c;shutdown", "configuration"),
        ("b 10.0.0.2:80", "c 10.0.0.2:80 check;disable frontend f", "server"),
        ("b 10.0.0.2:80", "c 10.0.0.2:80 cookie <<", "server"),
        ("b 10.0.0.2:80", 'c 10.0.0.2:80 "$X"', "server"),
    ],
)
def test_only_servers_can_change_at_runtime(before, after, expected):
    assert outcome(OLD, OLD.replace(before, after)) == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("balance first", "order"),
        ("default-server backup", "order"),
        ("default-server backup\noption allbackups", ["web"]),
        ("option external-check", "server"),
        ("default-server" + " fall 2" * 30, "server"),
        (".if defined(X)\ndefault-server ssl\n.endif", "configuration"),
    ],
)
def test_inherited_settings_can_prevent_an_addition(line, expected):
    old = OLD.replace("mode http", line)
    assert outcome(old, old.replace("server b ", "server c ")) == expected


@pytest.mark.parametrize("line", ["server c 10.0.0.2:80", "server b 10.0.0.2:81", ""])
def test_any_change_of_a_server_with_an_unknown_keyword_needs_a_reload(line):
    old = OLD.replace("mode http", "default-server namespace n")
    assert outcome(old, old.replace("server b 10.0.0.2:80 check", line)) == "server"


@pytest.mark.parametrize(
    "text",
    [
        'defaults\n "default-server" maxconn 7\nbackend b\n@',
        "'defaults'\n default-server 'maxconn' \"7\"\nbackend \"b\"\n@",
        "defaults d\n default-server maxconn 7\nbackend b from d\n@defaults d\n",
    ],
)
def test_a_server_inherits_what_haproxy_would_give_it(text):
    old, new = (text.replace("@", s).encode() for s in ("", " server a 10.0.0.1:1\n"))
    [pair] = changed_backends(old, new)
    assert Outline(new).backend(*pair).new["a"].options.rest == (("maxconn", "7"),)


def test_too_many_changes_need_a_reload():
    old = "backend web\n" + "".join(f" server s{n} 10.0.0.1:80\n" for n in range(700))
    assert outcome(old, old.replace(":80", ":81")) == "size"


def test_skipping_equal_bytes_finds_what_reading_every_line_finds():
    def read(lines):
        rest, servers, own = [], {}, None
        for words in filter(None, (line.partition("#")[0].split() for line in lines)):
            if words[0] in ("backend", "frontend"):
                own = (
                    servers.setdefault(words[1], []) if words[0] == "backend" else None
                )
            (own if words[0] == "server" and own is not None else rest).append(words)
        return rest, servers

    def line(random):
        kinds = ("backend b@", "frontend f@", "backends @", "#@", "", "#" * 9000)
        text = random.choice(kinds + ("backend b@", "server s@ 10.0.0.1:1") * 2)
        return random.choice(["", " "]) + text.replace("@", str(random.random()))

    for seed in range(scaled(500, 20_000)):
        random = Random(seed)
        new = (old := [line(random) for _ in range(random.randrange(14))])[:]
        for _ in range(random.randint(1, 2)):
            at = random.randint(0, len(new))
            new[at : at + random.randrange(2)] = [line(random)] * random.randrange(2)
        (rest, before), (new_rest, after) = read(old), read(new)
        changed = [name for name in before if before[name] != after.get(name)]
        expected = changed if rest == new_rest else "configuration"
        assert outcome("\n".join(old), "\n".join(new)) == expected, seed


@pytest.mark.parametrize(
    "text", ["", "Permission denied\n", "1\n# be_name\n1 web\n", "1\nno\n"]
)
def test_an_error_message_is_not_a_state(text):
    with pytest.raises(ValueError, match=r"."):
        parse_state(text)


STATE = """1
# be_name srv_name srv_addr srv_port srv_uweight srv_admin_state srv_check_state \
srv_id srv_op_state
web a 10.0.0.1 80 {} 0 6 1 2
web b 10.0.0.2 80 1 0 6 2 2
"""
CHANGE = OLD.encode(), OLD.replace("weight 5", "weight 6").encode()


@contextlib.asynccontextmanager
async def scripted(path, pids, weights=(5, 6)):
    """Respond as each of the workers in turn, and record their commands."""
    received, weights = [], [*weights]

    async def serve(reader, writer):
        command = (await reader.readline()).decode().strip().partition(";")[2]
        pid = pids.pop(0) if pids[1:] else pids[0]
        is_update = command.startswith(("show servers", "set "))
        received.extend([(pid, command)] if is_update else [])
        reply = STATE.format(weights.pop(0)) if "servers" in command else ""
        writer.write(f"Name: HAProxy\nPid: {pid}\n\n{reply}\n".encode())
        writer.close()

    async with (
        await asyncio.start_unix_server(serve, path / "s"),
        contextlib.aclosing(client.Haproxy(str(path / "s"))) as haproxy,
    ):
        yield haproxy, received


@pytest.mark.anyio
async def test_an_update_waits_for_the_new_worker_and_reads_one_backend(tmp_path):
    async with scripted(tmp_path, [1, 1, 1, 2]) as (haproxy, received):
        async with haproxy.reload():
            pass
        assert await haproxy.apply(tmp_path, *CHANGE) == 1
    state = (2, "show servers state web")
    assert received == [state, (2, "set server web/a weight 6"), state]


@pytest.mark.anyio
async def test_an_update_fails_if_another_worker_takes_over(tmp_path):
    async with scripted(tmp_path, [1, 1, 2]) as (haproxy, _):
        with pytest.raises(ReloadRequiredError, match="reloaded during the update"):
            await haproxy.apply(tmp_path, *CHANGE)


@pytest.mark.anyio
async def test_a_change_that_takes_effect_after_its_response_is_accepted(tmp_path):
    async with scripted(tmp_path, [1], weights=(5, 5, 6)) as (haproxy, _):
        assert await haproxy.apply(tmp_path, *CHANGE) == 1


@pytest.mark.anyio
async def test_only_a_change_needs_the_socket(tmp_path):
    haproxy = client.Haproxy(str(tmp_path / "s"))
    assert await haproxy.apply(tmp_path, b"# a", b"# b") == 0
    with pytest.raises(ReloadRequiredError, match="No such file"):
        await haproxy.apply(tmp_path, *CHANGE)
