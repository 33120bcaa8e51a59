"""Scenarios of envconsul."""

import json

from differential.tools import histories
from differential.tools.histories import History, draw
from differential.tools.run import Run


class Envconsul(Run):
    rules = staticmethod(histories.read_rules)

    @staticmethod
    def has_original(setup):
        return False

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
            script = histories.start_script(setup)
        else:
            config["exec"] = {"command": ["./start.sh"]}
            script = "#!/bin/sh\necho $(env | grep ^APP_ | sort) >>journals/job\n"
            script += histories.START_DAEMON * setup["starts_daemon"]
            script += f"exit {setup['exit']}\n"
        return {"config.json": json.dumps(config), "start.sh": script}

    @staticmethod
    def arguments(setup):
        return ["envconsul", "-config=config.json", "-consul-token-file=token"]
