"""The commands and firewall rules that the host tests take from the manual."""

import re
import textwrap

from typed_docs import ROOT, blocks


def commands(found):
    """Join the shell blocks of a section."""
    text = "".join(text for language, text in found if language == "sh")
    assert text
    return text


def section(page, title):
    """Return the text below a heading of a how-to page, or else its introduction."""
    text = (ROOT / "docs/how-to" / page).read_text("utf-8").partition("\n")[2]
    parts = re.split(r"(?m)^##+ (.*)\n", text)
    return dict(zip(["", *parts[1::2]], parts[::2], strict=True))[title].strip("\n")


def code(page, title):
    """Return a section's code blocks in any language, also those in list items."""
    found = re.findall(r"(?ms)^ *```\w[\w ]*\n(.*?)^ *```$", section(page, title))
    return [textwrap.dedent(block) for block in found]


def quoted(page, title, start):
    """Return the command or setting in a section's prose that starts like this."""
    return re.search(rf"(?m)(?:`|^ {{4,}})({start}[^`\n]*)", section(page, title))[1]


def adapted(block, replacements):
    """Replace the example's names, each of which must occur."""
    assert [old for old in replacements if old not in block] == []
    pattern = "|".join(map(re.escape, replacements))
    return re.sub(pattern, lambda found: replacements[found[0]], block)


def set_up(section):
    return commands(blocks("docs/how-to/operate/hosts.md", section))


def maintenance(section):
    return code("operate/host-maintenance.md", section)


def hardware(section):
    return code("operate/replace-hardware.md", section)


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
