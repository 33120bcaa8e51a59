"""Store what a reference did in each scenario, so that it runs only once."""

import dataclasses
import gzip
import json
import threading

from deployment.releases import ROOT

from differential.tools import scenarios
from differential.tools.histories import SCRIPTS_WITHOUT_FORWARDING
from differential.tools.suites import ORIGINAL, REFERENCES


class Reference:
    """The observations of one suite. Only the standard ones are in the repository."""

    SUFFIX = ""

    def __init__(self, suite, refresh=False):
        self.name = suite.name + self.SUFFIX
        self.version = suite.version + self.SUFFIX
        self._suite, self._refresh = suite, refresh
        self._lock = threading.Lock()
        self._files = {}

    def scenario(self, seed):
        """Return what this reference runs for a seed, or ``None`` if it cannot."""
        scenario = scenarios.generate(seed)
        has_original = scenarios.TOOLS[scenario.tool].has_original(scenario.setup)
        return scenario if has_original or self.name != ORIGINAL else None

    def stored(self, seed):
        """Return the observation after each step, or ``None`` without a recording."""
        entry = self._file(seed)[1].get(self.scenario(seed).name, {})
        is_current = entry.get("digest") == self.scenario(seed).digest
        return entry["observed"] if is_current else None

    def observations(self, seed):
        """Return the stored observations, or record them."""
        return (not self._refresh and self.stored(seed)) or self._record(seed)

    def _file(self, seed):
        is_standard = self._suite.name in REFERENCES and seed in scenarios.SEEDS
        directory = "tests/data/tools" if is_standard else "build/compare"
        path = ROOT / directory / f"{self.name}.json.gz"
        with self._lock:
            if path not in self._files:
                text = gzip.decompress(path.read_bytes()) if path.exists() else "{}"
                self._files[path] = json.loads(text)
        return path, self._files[path]

    def _record(self, seed):
        scenario = self.scenario(seed)
        with scenarios.TOOLS[scenario.tool](self._suite, scenario) as run:
            run.prepare()
            observed = [run.perform(step) for step in scenario.steps]
        path, entries = self._file(seed)
        with self._lock:
            entries[scenario.name] = {"digest": scenario.digest, "observed": observed}
            text = json.dumps(entries, sort_keys=True)
            path.parent.mkdir(parents=True, exist_ok=True)
            staged = path.with_suffix(".new")
            staged.write_bytes(gzip.compress(text.encode(), 6, mtime=0))
            staged.replace(path)
        return observed


class ExecReference(Reference):
    """A suite whose start script uses ``exec``, where the subject's script does not.

    No reference reaches the application behind every kind of script. This one shows
    what the application sees when no script is in the way.
    """

    SUFFIX = "-exec"

    def scenario(self, seed):
        scenario = scenarios.generate(seed)
        script = scenario.setup.get("script")
        if scenario.tool == "lock" or script not in SCRIPTS_WITHOUT_FORWARDING:
            return None
        setup = scenario.setup | {"script": "exec"}
        return dataclasses.replace(scenario, name=f"exec{seed:04}", setup=setup)


def references_of(suites, refresh=False):
    plain = [Reference(suite, refresh) for suite in suites]
    return plain + [ExecReference(s, refresh) for s in suites if s.version == "0.3"]
