"""Scenarios that vary how the child's command is written, and what it starts."""

from differential.tools.histories import LAUNCHERS, SCRIPTS, History, draw

_SETUPS = {
    "envconsul": dict.fromkeys(("service", "overrides", "upcase", "pristine"), False),
    "template": dict.fromkeys(("split", "backup", "wait"), False)
    | {"backends": "named", "settings": "default", "syntax": "go", "command": "none"},
}
TOOLS = tuple(_SETUPS)


def generate(tool, rng):
    setup = _SETUPS[tool] | {"token": "prefix", "schedule": "daemon"}
    setup |= {"on_change": "restart", "drain": "brief"}
    setup |= draw(
        rng,
        script=[*SCRIPTS, *LAUNCHERS, *LAUNCHERS, "trap", "trap", "trap"],
        form=["arguments", "arguments", "list"],
        kill_signal=["SIGINT", "SIGTERM"],
    )
    history = History(setup)
    history.add("put", "app/a", history.value)
    history.add("start_application")
    history.add("restart_with", "app/a", history.value)
    # A trap in a list would delay a forwarded SIGTERM indefinitely.
    can_forward = (setup["script"], setup["form"]) != ("trap", "list")
    history.add("stop", rng.choice(["SIGINT", *["SIGTERM"] * can_forward]))
    return history
