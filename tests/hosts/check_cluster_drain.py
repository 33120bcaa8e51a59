"""A drain, a blue-green switch and a canary, judged by who answers the requests."""

import polling
import pytest

from .datacenter import CLIENTS
from .manual import code

HAPROXY, ENVOY = "127.0.0.1", "127.0.0.1:9191"
_TEMPLATE = "/etc/haproxy/haproxy.cfg.j2"
_WORKERS = "pgrep -n -P $(systemctl show -P MainPID haproxy)"


@pytest.fixture
def coloured(dc):
    """Make c1 blue and c2 a green canary, whose responses have a header."""
    for name, tags in ("c1", '"blue"'), ("c2", '"green", "canary"'):
        dc.hosts[name].run(f"""
            sed -i '/^ *port = 8080/a tags = [{tags}]' /etc/pyconsul/web.hcl
            systemctl reload pyconsul
        """)
    if "x-colour" not in dc.hosts["c2"].run("cat /etc/web.cfg"):
        dc.hosts["c2"].run("""
            sed -i '/http-request return/s/$/ hdr x-colour green/' /etc/web.cfg
            systemctl restart envconsul@web
        """)
    wait_for_green(dc, HAPROXY, range(20, 81))
    yield dc
    # With these tags, a later drain would warn that it takes the last blue instance.
    for host in dc.clients:
        host.run("""
            sed -i '/^tags = /d' /etc/pyconsul/web.hcl
            systemctl reload pyconsul
        """)


def wait_for_green(dc, address, percentages):
    requests = f"curl -si -H 'Connection: close' 'http://{address}/[1-100]' || true"
    wait_for_count(dc, requests, "x-colour: green", percentages)


def wait_for_green_in_dns(dc, name, percentages):
    # Each response lists its records below this line.
    lookups = f"""
        printf '{name}.service.consul\\n%.0s' $(seq 100) > /tmp/names
        dig @127.0.0.1 -p 8600 -f /tmp/names | grep -A 1 'ANSWER SECTION'
    """
    wait_for_count(dc, lookups, CLIENTS["c2"], percentages)


def wait_for_count(dc, line, text, counts):
    for host in dc.clients:
        polling.until(lambda h=host: h.run(line).count(text) in counts, line, 60)


def workers(dc):
    return [host.run(_WORKERS) for host in dc.clients]


def use_template(dc, text):
    for host in dc.clients:
        host.write(_TEMPLATE, text)
        host.run("systemctl reload pyconsul-template")


def test_an_override_drains_an_instance_across_restarts(coloured):
    dc = coloured
    with dc.procedure("use/overrides.md", "Drain an instance") as (drain, resume):
        before = workers(dc)
        assert "Drained by override: maint:c1:web" in dc.run(drain)
        for restart in "true", "systemctl restart envconsul@web pyconsul":
            dc.hosts["c1"].run(restart)
            for address in HAPROXY, ENVOY:
                wait_for_green(dc, address, [100])
        assert "new disk" in dc.run(
            code("use/overrides.md", "Find a forgotten rule")[0]
        )
        dc.hosts["c1"].run("eventually 'curl -sf 127.0.0.1:8080'")
        wait_for_green_in_dns(dc, "web", [100])
        dc.run(resume)
        for address in HAPROXY, ENVOY:
            wait_for_green(dc, address, range(20, 81))
        assert workers(dc) == before


def test_an_override_switches_from_blue_to_green(coloured):
    dc = coloured
    template = dc.hosts["c1"].run(f"cat {_TEMPLATE}")
    with dc.procedure("use/overrides.md", "Blue-green deployment") as (
        blue,
        backend,
        green,
    ):
        dc.run(blue)
        use_template(dc, template.rpartition("backend web")[0] + backend)
        wait_for_green(dc, HAPROXY, [0])
        before = workers(dc)
        for block, percentage in ((green, 100), (blue, 0)) * 2:
            dc.run(block)
            wait_for_green(dc, HAPROXY, [percentage])
            wait_for_green_in_dns(dc, "live.web", [percentage])
        assert workers(dc) == before
    use_template(dc, template)
    wait_for_green(dc, HAPROXY, range(20, 81))
    for rule in "web-live", "web-not-live":
        dc.run(f"pyconsul override delete {rule}")


def test_overrides_send_a_twentieth_to_a_canary(coloured):
    dc = coloured
    with dc.procedure("use/overrides.md", "Canary deployment") as (
        weights,
        setting,
        deletion,
    ):
        before = workers(dc)
        dc.run(weights)
        for host in dc.clients:
            host.write("/etc/pyconsul/weights.hcl", setting)
            host.run("systemctl reload pyconsul")
        for address in HAPROXY, ENVOY:
            wait_for_green(dc, address, range(3, 8))
        wait_for_green_in_dns(dc, "web", range(2, 10))
        dc.run(deletion)
        wait_for_green(dc, HAPROXY, range(20, 81))
        assert workers(dc) == before
    for host in dc.clients:
        host.run("rm /etc/pyconsul/weights.hcl && systemctl reload pyconsul")
