"""HashiCorp's ``vault``, as a server on a free port."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import ssl
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from foreign import showing
from polling import eventually
from running_agent import free_port

needs_vault = pytest.mark.skipif(
    shutil.which("vault") is None, reason="vault is missing"
)
ROOT_TOKEN = "root"


class RealVault:
    """A ``vault server``: in dev mode, or with its data in Consul or on disk."""

    def __init__(
        self,
        folder: Path,
        storage: dict[str, Any] | None = None,
        name: str = "vault",
        *,
        on_disk: bool = False,
        listener: dict[str, Any] | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """``listener`` has the server's TLS settings, and ``tls`` the client's."""
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.url = f"{'https' if tls else 'http'}://{self.address}"
        self.token = ROOT_TOKEN
        self._folder, self._tls = folder, tls
        self._log = folder / f"{name}.log"
        self._words = [f"-dev-listen-address={self.address}", "-dev-no-store-token"]
        self._words += ["-dev", f"-dev-root-token-id={ROOT_TOKEN}"]
        if storage is not None or on_disk:
            self._words = [f"-config={folder / name}.json"]
            on_file = {"file": {"path": str(folder / f"{name}-data")}}
            tcp = {"address": self.address, **(listener or {"tls_disable": True})}
            settings: dict[str, Any] = {
                "storage": on_file if on_disk else {"consul": storage},
                "listener": {"tcp": tcp},
                "api_addr": self.url,
                "cluster_addr": f"https://127.0.0.1:{free_port()}",
                "disable_mlock": True,
            }
            (folder / f"{name}.json").write_text(json.dumps(settings))
        self.start()
        if on_disk:
            keys = self.ask("PUT", "sys/init", secret_shares=1, secret_threshold=1)
            self.token, self._unseal_key = keys["root_token"], keys["keys"][0]
            self.unseal()

    def start(self) -> None:
        """Start the process; outside dev mode, Vault starts sealed."""
        with open(self._log, "ab") as log:
            self._process = subprocess.Popen(
                ["vault", "server", *self._words],
                stdout=log,
                stderr=subprocess.STDOUT,
                env=os.environ
                | {"HOME": str(self._folder), "AWS_EC2_METADATA_DISABLED": "true"},
            )
        try:
            self.eventually("GET", "sys/seal-status")
        except BaseException:
            self.stop()
            raise

    def unseal(self) -> None:
        """Unseal a Vault that was created with ``on_disk``."""
        self.ask("PUT", "sys/unseal", key=self._unseal_key)
        self.eventually("GET", "sys/mounts")

    def request(
        self,
        method: str,
        path: str,
        body: dict[str, Any] | None = None,
        headers: dict[str, str] | None = None,
    ) -> tuple[int, Any]:
        """Return status and JSON of an answer."""
        connection = http.client.HTTPConnection(self.address, timeout=30)
        if self._tls is not None:
            connection = http.client.HTTPSConnection(
                self.address, timeout=30, context=self._tls
            )
        try:
            data = None if body is None else json.dumps(body)
            headers = {"X-Vault-Token": self.token, **(headers or {})}
            connection.request(method, f"/v1/{path}", data, headers)
            answer = connection.getresponse()
            return answer.status, json.loads(answer.read() or b"null")
        finally:
            connection.close()

    def ask(self, method: str, path: str, /, **body: Any) -> Any:
        """Return the JSON of a request that must succeed."""
        status, answer = self.request(method, path, body or None)
        assert status < 300, (path, status, answer)
        return answer

    def eventually(self, method: str, path: str, **body: Any) -> Any:
        """Repeat a request until it succeeds."""
        send = partial(self.request, method, path, body or None)
        with showing(self._log):
            return eventually(send, lambda response: response[0] < 300)[1]

    def stop(self) -> None:
        """End it at once: it would tell everybody first."""
        self._process.kill()
        self._process.wait()
