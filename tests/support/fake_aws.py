"""A stand-in for STS and IAM that verifies Signature Version 4 on its own."""

import contextlib
import hashlib
import hmac
import re
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import parse_qsl

ACCOUNT = "123456789012"
SECRET = "aws-secret"
ENTITIES = {
    "web": ("Role", "/apps/", "AROAWEB", {"service": "shop"}),
    "admin": ("Role", "/", "AROAADMIN", {"service": "vault"}),
    "ann": ("User", "/people/", "AIDAANN", {}),
}
"""The type, path, ID and tags of each entity, whose name is also its access key ID."""
_SIGNED = re.compile(r"Credential=([^/]+)/(.*), SignedHeaders=(.*), Signature=(.*)")


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        form = dict(parse_qsl(body.decode()))
        self.server.actions.append(form.get("Action"))
        if self.server.failures:
            self.server.failures -= 1
            self._send(503, "<Error><Code>ServiceUnavailable</Code></Error>")
        elif signer := self._signer(body):
            action = form["Action"]
            name = form.get("RoleName") or form.get("UserName")
            result = _entity(name) if name else _caller(signer)
            self._send(
                200,
                f'<{action}Response xmlns="https://aws.example/doc/"><{action}Result>'
                f"{result}</{action}Result></{action}Response>",
            )
        else:
            quoted = f"<Message>{self.headers['X-Amz-Security-Token']}</Message>"
            self._send(
                403, f"<Error><Code>SignatureDoesNotMatch</Code>{quoted}</Error>"
            )

    def _signer(self, body):
        key_id, scope, names, signature = _SIGNED.search(
            self.headers["Authorization"]
        ).groups()
        headers = "".join(f"{n}:{self.headers[n]}\n" for n in names.split(";"))
        digest = hashlib.sha256(body).hexdigest()
        request = "\n".join(("POST", self.path, "", headers, names, digest))
        digest = hashlib.sha256(request.encode()).hexdigest()
        text = "\n".join(
            ("AWS4-HMAC-SHA256", self.headers["X-Amz-Date"], scope, digest)
        )
        key = f"AWS4{SECRET}".encode()
        for part in (*scope.split("/"), text):
            key = hmac.digest(key, part.encode(), "sha256")
        return key_id if key.hex() == signature else None

    def _send(self, status, text):
        self.send_response(status)
        self.send_header("Content-Type", "text/xml")
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


def _caller(name):
    kind, path, unique_id, _ = ENTITIES[name]
    if kind == "Role":
        arn = f"arn:aws:sts::{ACCOUNT}:assumed-role/{name}/i-1"
        unique_id += ":i-1"
    else:
        arn = f"arn:aws:iam::{ACCOUNT}:user{path}{name}"
    return f"<Arn>{arn}</Arn><UserId>{unique_id}</UserId><Account>{ACCOUNT}</Account>"


def _entity(name):
    kind, path, unique_id, tags = ENTITIES[name]
    members = "".join(
        f"<member><Key>{key}</Key><Value>{value}</Value></member>"
        for key, value in tags.items()
    )
    return (
        f"<{kind}><Path>{path}</Path><{kind}Name>{name}</{kind}Name>"
        f"<Arn>arn:aws:iam::{ACCOUNT}:{kind.lower()}{path}{name}</Arn>"
        f"<{kind}Id>{unique_id}</{kind}Id><Tags>{members}</Tags></{kind}>"
    )


@contextlib.contextmanager
def fake_aws():
    """Yield a server with a ``url``, its called ``actions`` and its ``failures``."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        server.actions, server.failures = [], 0
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
