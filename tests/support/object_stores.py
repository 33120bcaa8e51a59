"""Object stores on loopback: moto, Azurite, and a stand-in for the GCS XML API."""

import base64
import hashlib
import hmac
import http.client
import json
import socket
import sys
import threading
from contextlib import contextmanager
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from foreign import running
from polling import eventually
from running_agent import free_port

AZURE_ACCOUNT = "backups"
AZURE_KEY = base64.b64encode(b"the key of the test account").decode()
PAGE_SIZE = 2
CHECKSUM = "x-amz-checksum-sha256"


def _wait_for_port(port):
    eventually(lambda: socket.create_connection(("127.0.0.1", port)).close() is None)


@contextmanager
def moto(directory):
    """Run moto's S3 and STS, and yield their URL."""
    port = free_port()
    words = sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)
    with running(
        directory / "moto.log", *words, MOTO_S3_DEFAULT_MAX_KEYS=str(PAGE_SIZE)
    ):
        _wait_for_port(port)
        yield f"http://127.0.0.1:{port}"


@contextmanager
def azurite(directory, container):
    """Run Azurite with one container, and yield the account's URL."""
    port = free_port()
    with running(
        directory / "azurite.log",
        *("azurite-blob", "--blobHost", "127.0.0.1", "--blobPort", str(port)),
        *("--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck"),
        AZURITE_ACCOUNTS=f"{AZURE_ACCOUNT}:{AZURE_KEY}",
    ):
        _wait_for_port(port)
        path = f"/{AZURE_ACCOUNT}/{container}"
        headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
        signed = "PUT" + "\n" * 12 + "".join(f"{k}:{v}\n" for k, v in headers.items())
        signed += f"/{AZURE_ACCOUNT}{path}\nrestype:container"
        mac = hmac.digest(base64.b64decode(AZURE_KEY), signed.encode(), "sha256")
        signature = base64.b64encode(mac).decode()
        headers["Authorization"] = f"SharedKey {AZURE_ACCOUNT}:{signature}"
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        connection.request("PUT", f"{path}?restype=container", headers=headers)
        assert connection.getresponse().status == 201
        connection.close()
        yield f"http://127.0.0.1:{port}/{AZURE_ACCOUNT}"


class _Server(ThreadingHTTPServer):
    def __init__(self, handler):
        super().__init__(("127.0.0.1", 0), handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.url = f"http://{self.address}"

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def reply(self, status, body=b"", *, cut=False):
        body = body.encode() if isinstance(body, str) else body
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", f'"{hashlib.sha256(body).hexdigest()}"')
        self.send_header("Last-Modified", formatdate(usegmt=True))
        if checksum := self.headers[CHECKSUM]:
            self.send_header(CHECKSUM, checksum)
        self.end_headers()
        self.wfile.write(body[: len(body) // 2] if cut else body)


class Recorder(_Server):
    """Records the requests that it gets, and responds with a fixed error."""

    def __init__(self, status=404, body=""):
        super().__init__(_RecorderHandler)
        self.response = status, body
        self.requests = []


class _RecorderHandler(_Handler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(self.path)
        self.reply(*self.server.response)

    do_PUT = do_POST = do_GET


class Gcs(_Server):
    """One bucket, named ``backups``, that accepts one service account.

    ``fault`` is ``deny-upload``, ``deny-delete``, ``corrupt`` or ``cut``. With
    ``object-lock``, an upload needs an S3 checksum, which is otherwise rejected.
    """

    def __init__(self, directory):
        super().__init__(_GcsHandler)
        self.objects, self.parts, self.fault = {}, {}, ""
        self.key = rsa.generate_private_key(65537, 2048)
        pem = self.key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        account = {
            "type": "service_account",
            "client_email": "backup@example.test",
            "private_key_id": "1",
            "private_key": pem.decode(),
            "token_uri": f"{self.url}/token",
        }
        (directory / "gcs.json").write_text(json.dumps(account))
        self.settings = {
            "bucket": "backups",
            "endpoint": self.url,
            "credentials_file": str(directory / "gcs.json"),
        }


class _GcsHandler(_Handler):
    def do_GET(self):
        gcs, url = self.server, urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        bucket, _, name = unquote(url.path)[1:].partition("/")
        query = {k: v[0] for k, v in parse_qs(url.query, True).items()}
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        try:
            # Like the real service, it also accepts S3 requests with an HMAC key.
            if not token.startswith("AWS4-HMAC-SHA256 Credential=hmac-id/"):
                jwt.decode(token, gcs.key.public_key(), ["RS256"], leeway=60)
        except jwt.PyJWTError:
            return self.error(401, "AuthenticationRequired")
        denied = {"deny-upload": "PUT", "deny-delete": "DELETE"}.get(gcs.fault)
        is_locked, checksum = gcs.fault == "object-lock", self.headers[CHECKSUM]
        digest = base64.b64encode(hashlib.sha256(body).digest()).decode()
        if bucket != "backups":
            self.error(404, "NoSuchBucket")
        elif self.command == denied:
            self.error(403, "AccessDenied")
        elif self.command == "PUT" and is_locked and checksum is None:
            message = "Content-MD5 OR x-amz-checksum- HTTP header is required"
            self.error(400, "InvalidRequest", message)
        elif checksum not in (None, is_locked and digest):
            self.error(400, "InvalidArgument")
        elif "uploads" in query or "uploadId" in query:
            self.multipart(name, query, body)
        elif self.command == "PUT":
            gcs.objects[name] = body[::-1] if gcs.fault == "corrupt" else body
            self.reply(200)
        elif not name:
            self.listing(query)
        elif name not in gcs.objects:
            self.error(404, "NoSuchKey")
        elif self.command == "DELETE":
            del gcs.objects[name]
            self.reply(204)
        else:
            self.reply(200, gcs.objects[name], cut=gcs.fault == "cut")
        return None

    do_PUT = do_POST = do_DELETE = do_GET

    def error(self, status, code, message=""):
        fields = f"<Code>{code}</Code>" + (message and f"<Message>{message}</Message>")
        self.reply(status, f"<?xml version='1.0'?><Error>{fields}</Error>")

    def multipart(self, name, query, body):
        parts = self.server.parts.setdefault(name, {})
        if "partNumber" in query:
            parts[int(query["partNumber"])] = body
        elif "uploadId" in query:
            self.server.objects[name] = b"".join(parts[n] for n in sorted(parts))
        self.reply(200, "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>")

    def listing(self, query):
        prefix = query.get("prefix", "")
        after = query.get("continuation-token") or query.get("start-after", "")
        rows = {}
        for key in sorted(self.server.objects):
            head, delimiter, _ = key[len(prefix) :].partition(
                query.get("delimiter", "\0")
            )
            if key.startswith(prefix) and (name := prefix + head + delimiter) > after:
                rows[name] = bool(delimiter)
        names = [*rows]
        page = "".join(
            f"<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"
            if rows[name]
            else f"<Contents><Key>{name}</Key><Size>1</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for name in names[:PAGE_SIZE]
        )
        if names[PAGE_SIZE:]:
            last = names[PAGE_SIZE - 1]
            page += "<IsTruncated>true</IsTruncated>"
            page += f"<NextContinuationToken>{last}</NextContinuationToken>"
        self.reply(200, f"<ListBucketResult>{page}</ListBucketResult>")
