"""Scenarios of ``pyconsul watch``."""

import base64
import json
import signal

from differential.tools import histories
from differential.tools.histories import History, draw
from differential.tools.run import Run, rule


def _text(encoded):
    return base64.b64decode(encoded).decode()


def _pair(entry):
    return f"{entry['Key']}={_text(entry['Value'])}"


def _instance(entry):
    return f"{entry['Node']['Node']}:{entry['Service']['Port']}"


# ``differential.watches`` compares all fields of the items, so these are summaries.
TYPES = {
    "key": ("-type=key -key=%NS/app/a", _pair),
    "keyprefix": ("-type=keyprefix -prefix=%NS/app/", _pair),
    "service": ("-type=service -service=%NS-web", _instance),
    "passing": ("-type=service -service=%NS-web -passingonly=true", _instance),
    "services": ("-type=services", str),
    "critical": ("-type=checks -state=critical", lambda check: check["Node"]),
    "event": ("-type=event -name=%NS", lambda event: _text(event["Payload"])),
}
HANDLERS = {
    "plain": "",
    "slow": "sleep 1; echo finished >>journals/handler\n",
    "starts-daemon": histories.START_DAEMON,
}


class Watch(Run):
    STATE = ("status", "data")

    @staticmethod
    def has_original(setup):
        return not setup.get("state_file")

    @staticmethod
    def generate(rng):
        setup = draw(
            rng,
            type=[*TYPES, "keyprefix", "services", "event", "event", "event"],
            handler=[*HANDLERS],
            shell=["true", "false"],
            token=histories.TOKENS,
            schedule=["daemon"] * 5 + ["cron"],
        )
        history = History(setup)
        if setup["type"] == "event":
            setup |= draw(
                rng, state_file=[False, True], client_agent=[False, True, True]
            )
            setup["schedule"] = "daemon"
            if setup["client_agent"]:
                setup["handler"] = "plain"

            def change(rng):
                is_first = all(
                    step[0] not in ("restart_agent", "stop") for step in history.steps
                )
                restarts = setup["client_agent"] and is_first and rng.random() < 0.5
                history.add("restart_agent" if restarts else "fire", history.value)

        elif setup["type"].startswith("key"):
            history.add_first_keys(rng)
            change = history.change_keys
        else:
            history.add_first_instances(rng)
            change = history.change_instances
        history.add_schedule(rng, change)
        return history

    @staticmethod
    def rules(setup):
        agent = rule("agent_prefix", "")  # Consul first reads the agent's name.
        return histories.read_rules(setup) + rule("event", "%NS") + agent

    @staticmethod
    def files(setup):
        record = "printf '%s\\n' \"$(tr -d '\\n')\" >>journals/calls\n"
        return {"handler.sh": f"#!/bin/sh\n{record}{HANDLERS[setup['handler']]}"}

    @staticmethod
    def arguments(setup):
        words = [
            "pyconsul",
            "watch",
            "-token-file=token",
            *TYPES[setup["type"]][0].split(),
        ]
        if setup.get("state_file"):
            words.append("-state-file=seen")
        if setup["schedule"] == "daemon":
            words += [f"-shell={setup['shell']}", "./handler.sh"]
        return words

    def _items(self, text):
        data = json.loads(text) or []
        items = [data] if data and self.setup["type"] == "key" else data
        return sorted(map(TYPES[self.setup["type"]][1], items))

    def _handled(self):
        return sorted(
            item for call in self.journal("calls") for item in self._items(call)
        )

    def fields(self):
        fields = super().fields()
        calls = [self._items(call) for call in fields.pop("calls", ())]
        if self.setup["type"] == "event" and self.setup["client_agent"]:
            # The time of a reconnection determines how events are grouped into calls.
            return fields | {"events": self._handled()}
        results = self.journal("calls")[-1:]
        if self.setup["schedule"] == "cron" and fields["status"] == "exit 0":
            results = [self.read("stdout")]
        return fields | {"calls": calls, "data": [*map(self._items, results)]}

    def once(self):
        """Print the data, which a watch without a handler does."""
        self.start()
        self.wait_for_exit()

    def fire(self, payload):
        self.agent.put(f"/v1/event/fire/{self.ns}", payload.encode())

    def restart_agent(self, payload):
        """Fire one event while the agent is stopped, and one after its start."""
        self.agent.stop(signal.SIGTERM)
        self.server.put(f"/v1/event/fire/{self.ns}", f"{payload}-during".encode())
        self.agent.start()
        self.fire(payload)
        self.wait(lambda: payload in self._handled())
