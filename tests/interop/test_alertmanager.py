"""`pyconsul watch alerts` with Debian's Alertmanager."""

import json
import shutil
import subprocess
import time
from datetime import datetime
from pathlib import Path
from urllib.request import urlopen

import pytest
from acl_agent import AclAgent
from foreign import needs, running
from polling import eventually
from running_agent import RunningAgent, free_port
from typed_docs import ROOT

pytestmark = [pytest.mark.interop, needs("prometheus-alertmanager")]
CONFIG = "route: {receiver: none}\nreceivers: [{name: none}]\n"


def alertmanager():
    """Return the command. Debian's build reads its templates only from /usr/share."""
    program = Path(shutil.which("prometheus-alertmanager")).resolve()
    if Path("/usr/share/prometheus/alertmanager/default.tmpl").exists():
        return [program]
    private = ["unshare", "--map-root-user", "--mount"]
    if not shutil.which("unshare") or subprocess.call([*private, "true"]):
        pytest.skip("an unpacked Alertmanager needs a private mount namespace")
    script = 'mount --bind "$0" /usr/share && exec "$@"'
    return [*private, "sh", "-c", script, program.parents[1] / "share", program]


def test_alerts_keep_their_start_across_a_restart_and_end(tmp_path):
    def register(status):
        check = {"CheckID": "http", "Name": "c", "ServiceID": "web", "Status": status}
        node = {"Node": "ext", "Address": "127.0.0.1", "Service": {"Service": "web"}}
        assert agent.call("PUT", "catalog/register", node | {"Check": check})

    def active():
        with urlopen(f"http://{address}/api/v2/alerts") as response:
            return {alert["labels"]["severity"]: alert for alert in json.load(response)}

    address = f"127.0.0.1:{free_port()}"
    (tmp_path / "am.yml").write_text(CONFIG)
    flags = ("-for=1s", "-group-wait=0s", f"-alertmanager=http://{address}")
    flags += (f"-state-dir={tmp_path}/state",)
    with (
        running(
            tmp_path / "am.log",
            *(*alertmanager(), "--config.file=am.yml", "--storage.path=am"),
            *(f"--web.listen-address={address}", "--cluster.listen-address="),
        ),
        AclAgent(RunningAgent, tmp_path, ROOT / "docs/how-to/use/alerts.md") as agent,
    ):
        failed_at = int(time.time())
        register("warning")
        with agent.running("watch alerts", *flags) as first:
            warning = eventually(active)["warning"]
            started = datetime.fromisoformat(warning["startsAt"]).timestamp()
            assert failed_at <= started <= time.time() - 1
            assert warning["labels"]["alertname"] == "ConsulServiceFailing"
            first.terminate()
            assert first.wait(30) == 0
        with agent.running("watch alerts", *flags):
            register("critical")
            alerts = eventually(active, lambda alerts: [*alerts] == ["critical"])
            assert alerts["critical"]["startsAt"] == warning["startsAt"]
            register("passing")
            eventually(active, lambda alerts: not alerts)
