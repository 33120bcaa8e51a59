"""Which commands, sockets and settings allow a runtime update of HAProxy."""

import asyncio

import pytest

from pyconsul_template.actions.haproxy.certificates import replace_certificate
from pyconsul_template.actions.haproxy.connection import Worker
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.reload_command import purpose
from pyconsul_template.settings.commands import parse_command


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("systemctl reload-or-restart haproxy", "reload"),
        ("systemctl try-reload-or-restart haproxy", "reload"),
        ("sudo -n /bin/systemctl --no-block reload haproxy.service || true", "reload"),
        ("haproxy -c -q -f a 2>&1 && service haproxy reload", "reload"),
        ("haproxy -D -f a $(test -s p && echo -sf $(cat p))", "reload"),
        ("kill -USR2 `cat /run/haproxy.pid`", "reload"),
        ("./reload", "unknown"),
        ("systemctl reload lb >/dev/null", "unknown"),
        ("docker kill -s HUP lb", "unknown"),
        ("kill -HUP $(cat /run/nginx.pid)", "unknown"),
        ("systemctl reload haproxy nginx", "more"),
        ("systemctl reload haproxy; systemctl reload postfix", "more"),
        ("systemctl reload haproxy; pkill -HUP nginx", "more"),
        ("systemctl reload haproxy@a && systemctl reload haproxy@b", "more"),
        (["bash", "-c", "cp a b\nsystemctl reload haproxy"], "more"),
    ],
)
def test_the_purpose_of_a_command(command, expected):
    assert purpose(parse_command(command)) == expected


def test_a_private_key_is_not_sent_to_another_host(monkeypatch):
    monkeypatch.delattr(Worker, "_exchange")  # Nothing can be dialled.
    with pytest.raises(ReloadRequiredError, match="cross the network"):
        asyncio.run(replace_certificate(Worker("lb.invalid:9999"), "a.pem", b""))
    assert Worker("[::1]:9999").is_local
