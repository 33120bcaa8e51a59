"""Which commands, sockets and settings allow a runtime update of HAProxy."""

import asyncio

import pytest

from pyconsul_template.actions.haproxy.certificates import replace_certificate
from pyconsul_template.actions.haproxy.connection import Worker
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.reload_command import purpose
from pyconsul_template.settings.commands import parse_command
from pyconsul_toolkit.rollout.workers import proxy_of

RECORDED = [
    ("systemctl reload-or-restart haproxy", "reload", "haproxy"),
    ("systemctl try-reload-or-restart haproxy", "reload", "haproxy"),
    ("sudo -n /bin/systemctl --no-block reload haproxy.service || true", "reload", ""),
    ("systemctl reload haproxy-3.2.service", "reload", "haproxy"),
    ("systemctl reload haproxy >/dev/null", "unknown", ""),
    ("haproxy -c -q -f a 2>&1 && service haproxy reload", "reload", "haproxy"),
    ("haproxy -D -f a $(test -s p && echo -sf $(cat p))", "reload", ""),
    ("kill -USR2 `cat /run/haproxy.pid`", "reload", "haproxy"),
    ('kill -USR2 "$(pidof haproxy)" 2>/dev/null', "reload", ""),
    ("pkill -USR2 -F /run/haproxy.pid", "reload", "haproxy"),
    ("pkill -USR2 haproxy", "reload", "haproxy"),
    ("/etc/init.d/haproxy reload", "reload", "haproxy"),
    ("docker kill -s HUP haproxy", "unknown", ""),
    ("rc-service haproxy reload", "unknown", ""),
    ("./missing", "more", ""),
    ("python3 deploy.py", "more", ""),
    ("make deploy", "more", ""),
    ("timeout 10 systemctl reload haproxy", "more", ""),
    ("echo reload | socat - /run/haproxy-master.sock", "more", ""),
    ("ssh edge systemctl reload haproxy", "more", ""),
    ("nginx -s reload", "more", "nginx"),
    ("docker kill -s HUP lb mail", "more", ""),
    ("supervisorctl restart all", "more", ""),
    ("systemctl reload haproxy nginx", "more", ""),
    ("systemctl reload haproxy; systemctl reload postfix", "more", ""),
    ("systemctl reload haproxy; pkill -HUP nginx", "more", "nginx"),
    ("systemctl reload haproxy@a && systemctl reload haproxy@b", "more", ""),
    ("systemctl reload lb >/dev/null", "unknown", ""),
    ("docker kill -s HUP lb", "unknown", ""),
    ("kill -HUP $(cat /run/nginx.pid)", "unknown", "nginx"),
    ("pkill -USR2 gunicorn", "reload", ""),
    ("kill -USR2 $(cat /run/lb.pid)", "reload", ""),
    ("kill -USR2 $(cat haproxy.pid) $(cat app.pid)", "reload", ""),
    ("kill -USR2 $(cat app.pid haproxy.pid)", "reload", "haproxy"),
    ("systemctl reload haproxy-exporter", "reload", ""),
    ("systemctl reload haproxy@a", "reload", ""),
    ("systemctl reload haproxy@*", "reload", ""),
    (["bash", "-c", "cp a b\nsystemctl reload haproxy"], "more", ""),
]
"""The results of ``purpose`` and ``proxy_of`` in version 0.6."""
CORRECTED = {
    "systemctl reload lb >/dev/null": "other",
    "docker kill -s HUP lb": "other",
    "kill -HUP $(cat /run/nginx.pid)": "other",
    "pkill -USR2 gunicorn": "other",
    "kill -USR2 $(cat /run/lb.pid)": "other",
    "kill -USR2 $(cat haproxy.pid) $(cat app.pid)": "more",
    "kill -USR2 $(cat app.pid haproxy.pid)": "other",
    "systemctl reload haproxy-exporter": "other",
    "systemctl reload haproxy@a": "other",
    "systemctl reload haproxy@*": "other",
}
"""Version 0.6 skipped these commands, although they might reload something else."""


@pytest.mark.parametrize(("text", "recorded", "proxy"), RECORDED)
def test_the_purpose_of_a_command(text, recorded, proxy):
    command = parse_command(text)
    assert purpose(command) == CORRECTED.get(str(text), recorded)
    assert proxy_of(command.text) == proxy
    assert purpose(command, only_reloads=True) == "reload"
    assert purpose(command, only_reloads=False) == "more"


@pytest.mark.parametrize("command", ["./script", "sh script", "sudo ./script >>log"])
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("set -e\n# Reload; no more.\nhaproxy -c -f a\nsv reload haproxy", "unknown"),
        ("echo >>log\nexec haproxy -D -f a \\\n -sf $(cat p) >>log 2>&1", "unknown"),
        ("cp a.pem /etc/postfix\nsystemctl reload haproxy", "more"),
        ("echo 1 >flag\nsystemctl reload haproxy", "more"),
        ("systemctl reload haproxy postfix", "more"),
        ("./script", "more"),
        ('echo "$(date) reload" >>/var/log/lb\nsv reload lb', "other"),
        ('logger "$(./sync-peers)"\nsystemctl reload haproxy', "more"),
        ("echo a.pem >>/var/spool/sync\nsystemctl reload haproxy", "more"),
        ("echo a.pem >>catalog\nsystemctl reload haproxy", "unknown"),
        ("echo >>log", "more"),
    ],
)
def test_the_purpose_of_a_script(command, text, expected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "script").write_text(f"#!/usr/bin/env bash\n{text}\n")
    (tmp_path / "script").chmod(0o755)
    assert purpose(parse_command(command)) == expected


def test_a_private_key_is_not_sent_to_another_host(monkeypatch):
    monkeypatch.delattr(Worker, "_exchange")  # Nothing can be dialled.
    with pytest.raises(ReloadRequiredError, match="cross the network"):
        asyncio.run(replace_certificate(Worker("lb.invalid:9999"), "a.pem", b""))
    assert Worker("[::1]:9999").is_local
