"""The second datacenter: one server with an instance of ``web``, and the replicator."""

import base64
import hashlib

from manual_policies import policy

from operations import network
from operations.host import REMOTE, REMOTE_DATACENTER, SHARED_KEY, Host

KEYS = 20_000
REPLICATOR_STATUS = "127.0.0.1:8801"
WATCHED_KEY = "day/watched"


def tenant(number):
    """Return a key. Most have hexadecimal IDs, and the others share a long prefix."""
    if number % 10 == 9:
        return f"tenants/imported/customer-{number}/plan"
    return f"tenants/{hashlib.sha1(b'%d' % number).hexdigest()[:12]}"


class Remote:
    def __init__(self, day):
        self.day = day
        self.host = Host(day, REMOTE)
        self.link = network.link_datacenters(day.set_up.link)
        self.is_cut = False
        self.release = "remote-0"
        self.edited = []

    def api(self, path, method="GET", body=None):
        return self.day.api(path, method, body, REMOTE)

    def start(self):
        day = self.day
        day.create_token(
            "replication", policy("docs/how-to/secure/second-datacenter.md")
        )
        (day.root / "shops/keep/replication.token").write_text(
            day.tokens["replication"]
        )
        rules = policy("docs/how-to/tools/replicate.md")
        day.create_token("replicator", rules.replace('"app', '"tenants'))
        flag = f"-datacenter={REMOTE_DATACENTER}"
        day.run(f"pyconsul secure-init -dir=shops {flag} {self.host.address}", None)
        self.host.install_agent()
        self.host.install_app(self.release)
        for start in range(0, KEYS, 125):
            self._write(map(tenant, range(start, start + 125)), "basic")
        day.retry(f"pyconsul wait {flag} -service=web")
        for key in (SHARED_KEY, WATCHED_KEY):
            self.api(f"kv/{key}", "PUT", 1)
        words = ["pyconsul-replicate", "-prefix=tenants@shops:backup/app"]
        words.append(f"-status-addr={REPLICATOR_STATUS}")
        replicator = self.host.unit("replicator", words, "replicator")
        replicator.start()
        words = ["pyconsul", "watch", flag, "-type=key", f"-key={WATCHED_KEY}"]
        self._watch = day.front.unit("watch", [*words, "cat > seen"], "user")
        self._watch.start()

    def _write(self, keys, value):
        fields = {"Verb": "set", "Value": base64.b64encode(value.encode()).decode()}
        self.day.api("txn", "PUT", [{"KV": {"Key": key, **fields}} for key in keys])

    def edit(self):
        """Change a replicated key that has not been edited yet, and return it."""
        key = tenant(3 * len(self.edited))
        self._write([key], "edited")
        self.edited.append(key)
        return key

    def has_edit(self, key):
        entries = self.api(f"kv/{key.replace('tenants', 'backup/app')}")
        return entries and base64.b64decode(entries[0]["Value"]) == b"edited"

    def watch_is_current(self):
        [entry] = self.api(f"kv/{WATCHED_KEY}")
        return entry["Value"] in (self._watch.directory / "seen").read_text()

    def replicator_is_healthy(self):
        with network.on(REMOTE):
            return network.fetch(REPLICATOR_STATUS, "/health")[0] == 200

    def replicator_status(self):
        line = f"pyconsul-replicate status -status-addr={REPLICATOR_STATUS}"
        return self.day.attempt(line, None, self.host)
