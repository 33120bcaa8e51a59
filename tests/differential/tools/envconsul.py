"""Scenarios of envconsul."""

import json

from differential.tools import histories
from differential.tools.histories import History, draw
from differential.tools.run import Run
from differential.tools.suites import ORIGINAL

_TOKEN_FLAG = "-config=token.json"


class Envconsul(Run):
    rules = staticmethod(histories.read_rules)

    @staticmethod
    def generate(rng):
        setup = draw(
            rng,
            token=histories.TOKENS,
            schedule=["daemon"] * 4 + ["cron"],
            service=[False, False, True],
            overrides=[False, True],
            upcase=[False, True],
            pristine=[False, False, True],
            reloads=[False, True],
        )
        if setup["schedule"] == "daemon":
            setup |= histories.draw_child(rng) | {"on_change": "restart"}
        else:
            setup |= draw(rng, exit=[0, 3], starts_daemon=[False, True])
        history = History(setup)
        history.add_first_keys(rng)
        history.add_first_instances(rng)
        history.add("put", "lb/b", "override")

        def change(rng):
            if setup["service"] and rng.random() < 0.5:
                history.change_instances(rng)
            else:
                history.change_keys(rng)

        history.add_schedule(rng, change)
        return history

    @staticmethod
    def files(setup):
        prefixes = ["%NS/app", "%NS/lb"] if setup["overrides"] else ["%NS/app"]
        config = {
            "prefix": [{"path": path, "format": "APP_{{ key }}"} for path in prefixes],
            "sanitize": True,
            "upcase": setup["upcase"],
            "pristine": setup["pristine"],
        }
        if setup["service"]:
            config["service"] = [{"query": "%NS-web", "format_port": "APP_port"}]
        if "script" in setup:
            config["exec"] = histories.exec_block(setup)
            if setup.get("form") == "arguments":
                del config["exec"]["command"]
            files = histories.child_files(setup)
        else:
            config["exec"] = {"command": ["./start.sh"]}
            script = "#!/bin/sh\necho $(env | grep ^APP_ | sort) >>journals/job\n"
            script += histories.START_DAEMON * setup["starts_daemon"]
            files = {"start.sh": f"{script}exit {setup['exit']}\n"}
        return files | {"config.json": json.dumps(config)}

    @staticmethod
    def arguments(setup):
        words = ["envconsul", "-config=config.json", "-consul-token-file=token"]
        if setup.get("form") == "arguments":
            words += histories.command_line(setup).split()
        return words

    def launch(self, words):
        if self.suite.name == ORIGINAL:  # It has no flag for a token file.
            token = {"consul": {"token": self.read("token")}}
            self.write("token.json", json.dumps(token))
            words = [w.replace("-consul-token-file=token", _TOKEN_FLAG) for w in words]
        super().launch(words)
