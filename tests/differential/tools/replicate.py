"""Scenarios of ``pyconsul-replicate``."""

import base64
import contextlib
import functools
import http.client

from differential.tools.histories import KEYS, History, draw
from differential.tools.run import Run, rule

PUBLISHED = (*KEYS, *(f"app/k{number}" for number in range(9)))


class Replicate(Run):
    STATE = ("status", "copies")

    @staticmethod
    def has_original(setup):
        return False

    @staticmethod
    def generate(rng):
        setup = draw(
            rng,
            # An hourly job runs after the source's tombstones have expired.
            schedule=["daemon", "daemon", "cron", "hourly"],
            token=["prefix", "prefix", "all-but-one"],
            option=["", "", "", "-exclude=%NS/app/sub", "-no-delete", "-leader"],
            reloads=[False, True],
        )
        if setup["option"] == "-leader":
            setup["schedule"] = "daemon"
        history = History(setup)
        hidden = ["app/secret"] * (setup["token"] != "prefix")
        history.add("load", dict.fromkeys([*PUBLISHED, *hidden], "v0"))
        history.add("put", "app/a", history.value)

        def change(rng):
            present = sorted(history.keys & {*PUBLISHED})
            kind = rng.choice(
                ["put", "delete", "delete", "edit_under_lock", "edit_copy", "reimport"]
            )
            if kind == "delete":
                history.add(kind, rng.choice(present[:2]))
            elif kind == "reimport":
                # The new version can drop up to a tenth of the keys.
                kept = present[rng.randint(0, len(present) // 11) :]
                history.add("wipe")
                history.add("reimport", dict.fromkeys(kept + hidden, history.value))
            else:
                history.add(kind, rng.choice(KEYS), history.value)

        history.add_schedule(rng, change)
        return history

    @staticmethod
    def rules(setup):
        rules = rule("key", "%NS/app") + rule("key_prefix", "%NS/app/")
        rules += rule("key_prefix", "service/consul-replicate/statuses/")
        return rules + rule("key", "%NS/app/secret", "deny")

    @staticmethod
    def arguments(setup):
        words = ["pyconsul-replicate", "-prefix=%NS/app@dc1:%COPY", "-consul-addr=%TO"]
        words += ["-source-addr=%FROM", "-source-token-file=token"]
        return words + setup["option"].split()

    @property
    def server_kind(self):
        return "short-tombstones" if self.setup["schedule"] == "hourly" else "secured"

    @functools.cached_property
    def destination(self):
        return self.suite.shared_agent("destination")

    def prepare(self):
        self.copy = f"{self.directory.name}/copy"
        super().prepare()
        self.agents.add(self.destination)

    def expand(self, text):
        text = text.replace("%FROM", self.agent.address).replace("%COPY", self.copy)
        return super().expand(text.replace("%TO", self.destination.address))

    def copies(self):
        status, entries = self.destination.request(
            "GET", f"/v1/kv/{self.copy}/?recurse"
        )
        assert status in (200, 404), entries
        return {
            entry["Key"].replace(self.copy, "app"): base64.b64decode(
                entry["Value"]
            ).decode()
            for entry in entries or ()
        }

    def fields(self):
        return super().fields() | {"copies": self.copies()}

    def once(self):
        if self.setup["schedule"] == "hourly":
            self._expire_tombstones()
        super().once()

    def _expire_tombstones(self):
        """Wait until a prefix's index falls, because its newest tombstone has gone."""
        self.put("clock/kept", "1")
        kept = self._clock_index()
        self.put("clock/deleted", "1")
        self.delete("clock/deleted")
        assert self.wait(lambda: self._clock_index() == kept)

    def _clock_index(self):
        headers = {"X-Consul-Token": self.server.management_token}
        with contextlib.closing(
            http.client.HTTPConnection(self.server.address)
        ) as connection:
            connection.request("GET", f"/v1/kv/{self.ns}/clock/?keys", headers=headers)
            return connection.getresponse().getheader("X-Consul-Index")

    def edit_copy(self, key, value):
        self.destination.put(f"/v1/kv/{key.replace('app', self.copy)}", value.encode())

    def reimport(self, keys):
        """Also wait for the deletes, which the tool delays in case more keys return."""
        self.load(keys)
        if self.tools[-1].poll() is None and self.setup["option"] != "-no-delete":
            self.wait(lambda: self.copies().keys() <= {*keys, "app/sub/c"})
