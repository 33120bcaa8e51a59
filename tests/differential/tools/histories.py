"""The parts of generated set-ups and histories that several tools share."""

import json
from dataclasses import dataclass, field

from differential.tools.run import rule

KEYS = ("app/a", "app/b", "app/sub/c")
SCRIPTS = {
    "exec": "#!/bin/sh\numask 027\nexec APP\n",
    "no-exec": "#!/bin/sh\numask 027\nAPP\n",
    "forwarding": """\
#!/bin/bash
APP & pid=$!
trap 'kill -HUP $pid' HUP
trap 'kill -TERM $pid; wait $pid; exit $?' INT TERM
while wait $pid; status=$?; [ $status = 129 ]; do :; done
exit $status
""",
    "exit-trap": """\
#!/bin/bash
# The application reloads on SIGHUP.
trap 'rm -f app.sock' EXIT
APP
""",
    "pipeline": "#!/bin/bash\nAPP 2>&1 | tee app.log\n",
}
SCRIPTS_WITHOUT_FORWARDING = ("no-exec", "exit-trap", "pipeline")
TRAP = "#!/bin/bash\ntrap 'rm -f ready' INT TERM\nAPP\n"
LAUNCHERS = {
    "npm": ("npm start", "package.json", json.dumps({"scripts": {"start": "APP"}})),
    "make": ("make run", "Makefile", "run:\n\tAPP\n"),
    "make-shell": ("make run", "Makefile", "run:\n\tumask 027; APP; :\n"),
}
"""Each launcher's command, and the name and content of its file."""
DRAINS = {"quick": (0.5, 20), "slow": (12, 20), "too-slow": (10, 3), "brief": (0.5, 6)}
"""The seconds that the application needs to stop, and the tool's kill timeout."""
START_DAEMON = "nohup %APP 0 >app.log 2>&1 &\n"


def draw(rng, **choices):
    return {name: rng.choice(values) for name, values in choices.items()}


def draw_child(rng):
    return draw(
        rng,
        script=[*SCRIPTS, "exec", "forwarding"],
        drain=["quick", "quick", "slow", "slow", "too-slow"],
    )


def child_files(setup):
    """Return the start script, or the file that tells a launcher what to run."""
    app, script = f"%APP {DRAINS[setup['drain']][0]}", setup["script"]
    if script not in LAUNCHERS:
        return {"start.sh": SCRIPTS.get(script, TRAP).replace("APP", app)}
    _, name, text = LAUNCHERS[script]
    return {name: text.replace("APP", app), ".npmrc": "update-notifier=false\n"}


def command_line(setup):
    script = setup["script"]
    return LAUNCHERS[script][0] if script in LAUNCHERS else "./start.sh run"


def exec_block(setup):
    line = command_line(setup)
    forms = {None: ["./start.sh"], "list": line.split(), "arguments": line}
    return {
        "command": forms[setup.get("form")],
        "kill_signal": setup.get("kill_signal", "SIGTERM"),
        "kill_timeout": f"{DRAINS[setup['drain']][1]}s",
    }


def read_rules(setup):
    """Return a policy that never covers the service ``billing``."""
    keys = {
        "prefix": rule("key_prefix", "%NS/app"),
        "all-but-one": rule("key_prefix", "%NS/app")
        + rule("key", "%NS/app/secret", "deny"),
        "named-keys": "".join(rule("key", f"%NS/{key}") for key in KEYS),
    }[setup["token"]]
    services = rule("service", "%NS-web") + rule("service", "%NS-api")
    return keys + rule("key_prefix", "%NS/lb") + services + rule("node_prefix", "%NS-")


TOKENS = ("prefix", "prefix", "all-but-one", "named-keys")


@dataclass
class History:
    """A set-up, its steps so far, and the data that they have left."""

    setup: dict
    steps: list = field(default_factory=list)
    keys: set = field(default_factory=set)
    instances: set = field(default_factory=set)

    def add(self, *step):
        self.steps.append([*step])
        match step:
            case ("put" | "edit_under_lock" | "restart_with", key, _):
                self.keys.add(key)
            case ("load" | "reimport", keys):
                self.keys.update(keys)
            case ("delete", key):
                self.keys.discard(key)
            case ("wipe",):
                self.keys = {key for key in self.keys if not key.startswith("app/")}
            case ("register", service, number, *_):
                self.instances.add((service, number))
            case ("deregister", service, number):
                self.instances.discard((service, number))

    @property
    def last(self):
        return self.steps[-1][0]

    @property
    def value(self):
        """A value that no earlier step has written."""
        return f"v{len(self.steps)}"

    def add_first_keys(self, rng):
        if self.setup["token"] != "prefix":
            self.add("put", "app/secret", "hidden")
        counts = [0, 0, 3] if self.setup["token"] == "named-keys" else [0, 1, 3]
        for key in rng.sample(KEYS, rng.choice(counts)):
            self.add("put", key, self.value)

    def change_keys(self, rng):
        present = sorted(self.keys & {*KEYS})
        kind = rng.choice(
            ["put", "put", "delete", "delete", "reimport", "lock", "other"]
        )
        if kind == "delete" and present:
            self.add("delete", rng.choice(present))
        elif kind == "reimport" and present:
            self.add("wipe")
            self.add("load", dict.fromkeys(rng.sample(KEYS, 2), self.value))
        elif kind == "lock":
            self.add("edit_under_lock", rng.choice(KEYS), self.value)
        elif kind == "other":
            self.add("put", "other/a", self.value)
        else:
            self.add("put", rng.choice(KEYS), self.value)

    def add_first_instances(self, rng):
        self.add("register", "billing", 1, 9000, "passing")
        for service in rng.choice([(), ("web",), ("web", "api")]):
            self.add("register", service, 1, 8000, "passing")

    def change_instances(self, rng):
        present = sorted(self.instances - {("billing", 1)})
        if present and rng.random() < 0.4:
            self.add("deregister", *rng.choice(present))
        else:
            instance = rng.choice([("web", 1), ("web", 1), ("web", 2), ("api", 1)])
            status = rng.choice(["passing", "passing", "passing", "critical"])
            self.add("register", *instance, 8000 + len(self.steps), status)

    def add_schedule(self, rng, change):
        """Add changes between the runs of a cron job, or in the life of a daemon."""
        if self.setup["schedule"] != "daemon":
            self.add("once")
            for _ in range(2):
                for _ in range(rng.randint(0, 3)):
                    change(rng)
                self.add("once")
            return
        self.add("start")
        for _ in range(rng.randint(2, 4)):
            change(rng)
        if rng.random() < 0.3:
            self.add("stop", "SIGINT")
            change(rng)
            self.add("start")
        elif self.setup.get("reloads"):
            self.add("reload")
            change(rng)
        if "script" in self.setup and rng.random() < 0.2:
            self.add("finish_application")
        else:
            self.add("stop", rng.choice(["SIGINT", "SIGTERM"]))
