"""``watch alerts -rollout`` for a halted rollout that has no live host."""

import json
import sys

from rollouts.commands import start_pyconsul
from template_process import until

from pyconsul_client.records import SEMAPHORE_FLAGS

RECORD = "import sys; print(sys.stdin.read().strip(), file=open('alerts', 'a'))"


def test_only_the_named_rollout_is_reported_until_it_is_deleted(tmp_path, agent):
    state = {"Limit": 1, "Version": 1, "Halt": "failed"}
    state |= {"FailedHost": "web-2", "Reason": "it broke"}
    agent.put("/v1/session/create", {"Name": "rollout other"})
    for prefix in ("named", "other"):
        agent.put(f"/v1/kv/{prefix}/.lock?flags={SEMAPHORE_FLAGS}", state)
    (sent := tmp_path / "alerts").touch()

    def summaries():
        messages = map(json.loads, sent.read_text().splitlines())
        alerts = (alert for message in messages for alert in message["alerts"])
        return [alert["summary"] for alert in alerts if alert["kind"] == "rollout"]

    words = "watch", "alerts", "-rollout=named/", "-for=0s", "-group-wait=0s"
    command = sys.executable, "-IS", "-c", RECORD
    with start_pyconsul(agent, tmp_path, *words, *command) as sender:
        try:
            until("the alert", summaries)
            agent.request("DELETE", "/v1/kv/named/?recurse")
            until("the recovery", lambda: len(summaries()) > 1)
        finally:
            sender.terminate()
    assert summaries() == [
        "rollout named has failed: Version 1 failed on web-2: it broke.",
        "rollout named has recovered",
    ]
