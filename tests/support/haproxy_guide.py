"""The templates and settings that the guide of pyconsul-template gives for HAProxy."""

import re

from typed_docs import blocks

PAGE = "docs/how-to/tools/template.md"
PAGES = {
    "Route by service tags": "shared-haproxy",
    "Renew certificates from Vault": "shared-haproxy",
    "Keep serving when every check fails": "haproxy-backends",
    "Use another datacenter as a backup": "haproxy-backends",
}
"""The page of each section that continues the guide."""
COMMAND = "systemctl try-reload-or-restart haproxy"


def section(heading):
    name = PAGES.get(heading)
    page = f"docs/how-to/tools/template/{name}.md" if name else PAGE
    return [text for _, text in blocks(page, heading)]


def localized(text, directory, command, haproxy):
    """Move an example into a directory, where the admin socket is named ``admin``."""
    for old, new in {
        "/run/haproxy/admin.sock": f"{directory}/admin",
        "/etc/haproxy": str(directory),
        COMMAND: command,
        "haproxy -c": f"{haproxy} -c",
    }.items():
        text = text.replace(old, new)
    return re.sub(r" +(user|group) haproxy\n|^status_addr.*\n", "", text, flags=re.M)


def shared_balancer(bind):
    """Return the files for routing by tags, with other arguments for ``bind``."""
    head = section("Example template")[0].partition("frontend http")[0]
    hosts, proxies, block = section("Route by service tags")
    return {
        "hosts.map.j2": hosts,
        "haproxy.cfg.j2": head + proxies.replace("bind :80", f"bind {bind}"),
        "c.hcl": section("Keep HAProxy up to date")[0] + block,
    }
