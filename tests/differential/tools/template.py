"""Scenarios of ``pyconsul-template``."""

import json

from differential.tools import histories
from differential.tools.histories import History, draw
from differential.tools.run import Run
from differential.tools.suites import ORIGINAL


def _servers(go, jinja):
    return (
        "{{ range service " + go + " }} {{ .Node }}:{{ .Port }}{{ end }}",
        "{% for s in service(" + jinja + ") %} {{ s.node }}:{{ s.port }}{% endfor %}",
    )


def _loop(function, argument, body):
    return (
        "{{ range " + f"{function} {argument}" + " }}" + body[0] + "{{ end }}",
        "{% for x in " + f"{function}({argument})" + " %}" + body[1] + "{% endfor %}",
    )


_PAIR = (" {{ .Key }}={{ .Value }}", " {{ x.key }}={{ x.value }}")
# Each has a Go template and a Jinja2 template with the same output.
BACKENDS = {
    "named": _servers('"%NS-web"', '"%NS-web"'),
    "from-key": _servers('(key "%NS/lb/routes/shop")', 'key("%NS/lb/routes/shop")'),
    "routes": _loop("ls", '"%NS/lb/routes"', _servers(".Value", "x.value")),
    "catalog": _loop("services", "", _servers(".Name", "x.name")),
}
SETTINGS = {
    "none": ("", ""),
    "default": (
        ' {{ keyOrDefault "%NS/app/a" "none" }}',
        ' {{ key_or_default("%NS/app/a", "none") }}',
    ),
    "ls": _loop("ls", '"%NS/app"', _PAIR),
    "tree": _loop("tree", '"%NS/app"', _PAIR),
}
DIVISION = (
    ' {{ divide (key "%NS/lb/workers" | parseInt) 100 }}',
    ' {{ 100 // key("%NS/lb/workers") | int }}',
)
COMMANDS = {
    "none": None,
    "plain": "",
    "slow": "sleep 1; echo finished >>journals/command-$1\n",
    # Programs such as HAProxy load every file of a directory.
    "lists-directory": "echo $(ls -A out/$1) >>journals/command-$1\n",
    "starts-daemon": histories.START_DAEMON,
    "copies": "[ ! -e broken ] && cp out/$1/conf out/$1/loaded\n",
    # The count ends a loop of reloads.
    "reloads-tool": "[ $(wc -l <journals/command-$1) -gt 15 ] || kill -HUP $(cat pid)\n"
    "sleep 1\n",
}


class Template(Run):
    STATE = (*Run.STATE, "files")
    rules = staticmethod(histories.read_rules)

    @staticmethod
    def generate(rng):
        setup = draw(
            rng,
            backends=[*BACKENDS, "routes", "catalog"],
            settings=[*SETTINGS],
            syntax=["go", "jinja2"],
            token=histories.TOKENS,
            schedule=["daemon"] * 4 + ["cron"],
            split=[False, True],
            backup=[False, False, True],
            wait=[False, False, True],
            reloads=[False, True],
        )
        commands = ["none", "plain", "slow", "lists-directory"]
        if setup["schedule"] == "daemon" and rng.random() < 0.55:
            setup |= histories.draw_child(rng) | draw(
                rng, on_change=["reload", "reload", "restart"]
            )
        elif not setup["split"]:
            commands += ["starts-daemon"] * 2
            commands += ["reloads-tool"] * 3 * (setup["schedule"] == "daemon")
        history = History(setup | draw(rng, command=commands))
        history.add_first_keys(rng)
        history.add_first_instances(rng)
        history.add("put", "lb/routes/shop", "%NS-web")

        def change(rng):
            if setup["backends"] in ("from-key", "routes") and rng.random() < 0.35:
                route = "pay" if setup["backends"] == "routes" else "shop"
                service = rng.choice(["web", "api", "billing", "billing"])
                history.add("put", f"lb/routes/{route}", f"%NS-{service}")
            elif setup["settings"] != "none" and rng.random() < 0.4:
                history.change_keys(rng)
            else:
                history.change_instances(rng)

        history.add_schedule(rng, change)
        return history

    @staticmethod
    def files(setup):
        is_jinja = setup["syntax"] == "jinja2"
        backends = "servers:" + BACKENDS[setup["backends"]][is_jinja]
        settings = "settings:" + SETTINGS[setup["settings"]][is_jinja]
        if setup.get("divides"):
            backends += DIVISION[is_jinja]
        texts = {"lb": f"{backends} {settings}"}
        if setup["split"]:
            texts = {"lb": backends, "app": settings}
        files, config = {}, {"pid_file": "pid", "template": []}
        for name, text in texts.items():
            source = f"{name}.j2" if is_jinja else f"{name}.ctmpl"
            files[source] = text
            block = {
                "source": source,
                "destination": f"out/{name}/conf",
                "backup": setup["backup"],
            }
            if (command := COMMANDS[setup["command"]]) is not None:
                record = 'echo "$(cat out/$1/conf)" >>journals/command-$1\n'
                files["command.sh"] = f"#!/bin/sh\n{record}{command}"
                block["command"] = f"./command.sh {name}"
            config["template"].append(block)
        if setup.get("certificate"):
            files["tls.ctmpl"] = '{{ key "%NS/lb/certificate" }}'
            config["template"][0]["check"] = "test -s out/tls/conf"
            config["template"].append(
                {"source": "tls.ctmpl", "destination": "out/tls/conf"}
            )
        if setup["wait"]:
            config["wait"] = {"min": "100ms", "max": "300ms"}
        if "script" in setup:
            files |= histories.child_files(setup)
            config["exec"] = histories.exec_block(setup)
            if setup["on_change"] == "reload":
                config["exec"]["reload_signal"] = "SIGHUP"
        return files | {"config.json": json.dumps(config)}

    @staticmethod
    def arguments(setup):
        return ["pyconsul-template", "-config=config.json", "-consul-token-file=token"]

    def prepare(self):
        if self.suite.name == ORIGINAL:
            self.setup = self.setup | {"syntax": "go"}
        super().prepare()

    def fields(self):
        paths = [p.relative_to(self.directory) for p in self.directory.glob("out/*/*")]
        return super().fields() | {
            "files": {str(p): self.read(p) for p in sorted(paths)}
        }
