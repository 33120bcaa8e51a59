"""The commands and firewall rules that the host tests take from the manual."""

import re

from typed_docs import ROOT, blocks


def commands(found):
    """Join the shell blocks of a section."""
    text = "".join(text for language, text in found if language == "sh")
    assert text
    return text


def set_up(section):
    return commands(blocks("docs/how-to/operate/hosts.md", section))


def maintenance(section):
    found = blocks("docs/how-to/operate/host-maintenance.md", section)
    return [text for _, text in found]


def systemd(section):
    return [text for _, text in blocks("docs/how-to/operate/systemd.md", section)]


def firewall(address, groups, others):
    """Return nftables rules for the ports that a ``secure-init`` cluster must open.

    ``groups`` maps the table's names, such as ``Servers``, to addresses.
    """
    page = (ROOT / "docs/how-to/operate/deploy.md").read_text("utf-8")
    rules = ["iif lo", "ct state established,related", *others]
    for row in re.findall(r"(?m)^\| (\d.*) \|$", page):
        ports, _, source, destination, needed = row.split(" | ")
        if (
            needed in ("Always", "With `secure-init`")
            and address in groups[destination]
        ):
            sources = ", ".join(groups[source])
            for number, protocol in re.findall(r"(\d+)/(\w+)", ports):
                rules.append(f"ip saddr {{ {sources} }} {protocol} dport {number}")
    accepted = "".join(f"{rule} accept\n" for rule in rules)
    chain = f"type filter hook input priority 0; policy drop\n{accepted}"
    return f"table inet filter {{\nchain input {{\n{chain}}}\n}}\n"
