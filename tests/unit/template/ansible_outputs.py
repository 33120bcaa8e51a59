"""Record what Ansible renders for the templates in ``tests/data/ansible``.

    python tests/unit/template/ansible_outputs.py VENV/bin/ansible-playbook

That environment needs the packages ``ansible`` and ``netaddr``. ``templates.txt`` has
one template on each line, with ``⏎`` for a line break. An error is recorded as null.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

DATA = Path(__file__).parents[2] / "data" / "ansible"
VARIABLES = {
    "ports": [80, 443, 8080],
    "conf": {"tls": {"port": 443, "on": True}, "names": ["b", "a"]},
    "hosts": [
        {"name": "web1", "ip": "10.0.0.1", "zone": "a", "tags": ["v1", "edge"]},
        {"name": "web2", "ip": "10.0.0.2", "zone": "b", "tags": ["v1"]},
        {"name": "db", "ip": "10.0.0.3", "zone": "a", "tags": []},
    ],
    "addresses": [
        *("10.0.0.5", "10.0.0.5/24", "10.0.0.0/24", "10.0.0.0/31", "10.0.0.5/32"),
        *("8.8.8.8", "127.0.0.1", "224.0.0.1", "169.254.0.1", "100.64.0.1"),
        *("::1", "fe80::1/64", "fd00::/120", "a.example"),
    ],
}


def templates() -> list[str]:
    """Return the templates. Each ends with text, so that Ansible returns a string."""
    lines = (DATA / "templates.txt").read_text("utf-8").splitlines()
    return [line.replace("⏎", "\n") + ";" for line in lines]


def record(program: str, texts: list[str]) -> dict[str, object]:
    """Return Ansible's version, and its output for each template."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        paths = [directory / f"{number}.j2" for number in range(len(texts))]
        for path, text in zip(paths, texts, strict=True):
            path.write_text(text, "utf-8")
        render = {
            "set_fact": {"text": "{{ lookup('template', item) }}"},
            "loop": [*map(str, paths)],
            "register": "done",
            "ignore_errors": True,
        }
        content = "{{ [ansible_version.full, done.results] | to_json }}"
        save = {"copy": {"content": content, "dest": f"{name}/results"}}
        play = {"hosts": "localhost", "gather_facts": False, "vars": VARIABLES}
        (directory / "play").write_text(json.dumps([play | {"tasks": [render, save]}]))
        subprocess.run([program, f"{name}/play"], stdin=subprocess.DEVNULL, check=True)
        version, results = json.loads((directory / "results").read_text("utf-8"))
    outputs = [result.get("ansible_facts", {}).get("text") for result in results]
    return {"ansible-core": version, "outputs": dict(zip(texts, outputs, strict=True))}


if __name__ == "__main__":
    recorded = json.dumps(record(sys.argv[1], templates()), indent=1)
    (DATA / "outputs.json").write_text(recorded + "\n")
