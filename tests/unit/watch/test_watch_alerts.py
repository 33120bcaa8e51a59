"""The decisions of `pyconsul watch alerts`, in virtual time, and its flags."""

from types import SimpleNamespace

import pytest

from pyconsul.cli.main import main
from pyconsul_client.options import from_flags
from pyconsul_client.queries import Queries
from pyconsul_client.records import AgentService, CatalogNode, HealthCheck, ServiceEntry
from pyconsul_support.formats.leases import KEPT_OUTPUT
from pyconsul_watch.alerts import cli
from pyconsul_watch.alerts.health import HealthSource
from pyconsul_watch.alerts.health_rules import HealthRules, parse_minimums
from pyconsul_watch.alerts.outbox import Outbox, decode_records

BOTH = ("critical", "warning")
HIDDEN = "The token cannot read a check with this output."


def check(node, service="", status="critical", check_id="c", output=""):
    return HealthCheck(
        node=node,
        check_id=check_id,
        status=status,
        output=output,
        service_id=service,
        service_name=service,
    )


def passing(*nodes, service="web"):
    return [check(node, service, "passing") for node in nodes]


class Catalog:
    """The views of a catalog that has one instance for each service check."""

    def __init__(self):
        self.checks, self.views, self.omission = [], {}, ""

    def update(self, checks):
        self.checks = [c for c in checks if c.output != HIDDEN]
        self.omission = "filtered" if self.checks != checks else ""
        for query, view in self.views.items():
            view.data, view.omission = self.read(query), self.omission

    def read(self, query):
        *_, kind, name = query.path.split("/")
        instances = {(c.node, c.service_id) for c in self.checks if c.service_id}
        if query.path.startswith("/v1/health/node/"):
            return [c for c in self.checks if c.node == name]
        if kind == "node":
            services = {i: AgentService(service=i) for n, i in instances if n == name}
            return SimpleNamespace(services=services)
        if kind != "service":
            return self.checks if kind == "state" else {id for _, id in instances}
        return [
            ServiceEntry(
                node=CatalogNode(node=node),
                service=AgentService(id=id, service=id),
                checks=[
                    c
                    for c in self.checks
                    if c.node == node and c.service_id in ("", id)
                ],
            )
            for node, id in instances
            if id == name
        ]

    def get(self, query):
        if query not in self.views:
            self.views[query] = SimpleNamespace(
                query=query,
                data=self.read(query),
                ready=True,
                error=None,
                omission=self.omission,
            )
        return self.views[query]

    def keep(self, queries):
        self.views = {query: self.views[query] for query in queries}


def messages(
    history, sent=b"{}", repeat=float("inf"), down=(), end=200, least="", **rules
):
    """Return what is sent, given the checks from each second on."""
    rules = HealthRules(minimums=parse_minimums(least.split()), **rules)
    source = HealthSource(SimpleNamespace(queries=Queries()), rules, 30, print)
    outbox, tracker, log = Outbox(decode_records(sent), 5, repeat), source.tracker, []
    for id in outbox.records:
        tracker.adopt(id)
    catalog, checks = Catalog(), []
    for now in range(end):
        checks = history.get(now, checks)
        if checks == "outage":
            tracker.interrupt()
        else:
            if now in history:
                catalog.update(checks)
            tracker.observe(source.conditions(catalog, now), now, 1000 + now)
        if message := outbox.due(tracker.alerts, source.recovery, now):
            if now in down:
                outbox.failed(now)
            else:
                outbox.delivered(message)
                log.append((now, *sorted(alert.summary for alert in message)))
    return log


def test_instances_share_an_alert_and_brief_changes_are_ignored():
    a, b = check("a", "web"), check("b", "web", "warning")
    up = passing("a", "b")
    history = {0: [a], 29: up, 40: [a], 42: [a, b], 90: up, 100: [b, a], 120: up}
    assert messages(history) == [
        (75, "service web is critical (a, b)"),
        (155, "service web has no failing checks"),
    ]


def test_output_and_alternating_statuses_do_not_repeat_an_alert():
    history = {
        now: [check("a", "web", BOTH[now // 50 % 2 - 1], output=str(now))]
        for now in range(200)
    }
    assert messages(history) == [
        (35, "service web is warning (a)"),
        (55, "service web is critical (a)"),
    ]


def test_a_new_sender_reads_the_first_format_and_sends_only_what_changed():
    sent = b'{"service/db":["critical","0"],"service/web":["critical","7639c3592cf3"]}'
    history = {0: [check("a", "web"), *passing("a", service="db")]}
    assert messages(history, sent) == [(35, "service db has no failing checks")]


def test_the_time_of_an_outage_does_not_count():
    history = {0: [check("a", "web")], 11: "outage", 100: [check("a", "web")]}
    assert [time for time, _ in messages(history)] == [125]
    history = {0: [check("a", "web")], 40: passing("a"), 60: "outage"}
    assert [time for time, _ in messages(history | {100: passing("a")})] == [35, 135]


def test_a_crash_loop_is_reported_once_but_a_rolling_deployment_is_not():
    loop = {now: [check(f"n{now}", "web")] * (now % 2) for now in range(1, 200, 3)}
    assert len(messages(loop)) == 1
    partial = {now: [*passing("a"), check(f"n{now}", "web")] for now in range(200)}
    assert len(messages(partial)) == 1
    rolling = {n: [*passing(f"n{n}"), check(f"n{n + 1}", "web")] for n in range(200)}
    assert messages(rolling) == []


def test_a_service_without_instances_is_down_until_it_is_forgotten():
    history = {0: [check("a", "web")], 40: []}
    assert messages(history, forget_after=100) == [
        (35, "service web is critical (a)"),
        (75, "service web is critical (no instances)"),
        (175, "service web still has no instances and is now ignored"),
    ]
    assert len(messages(history, forget_after=100, services=frozenset({"web"}))) == 2
    history = {0: passing("a"), 40: []}
    assert messages(history) == []
    assert [time for time, _ in messages(history, least="1")] == [75]
    maintenance = [check("a", "web", check_id="_service_maintenance:web")]
    assert messages(history | {20: maintenance}, least="1") == []


@pytest.mark.parametrize(
    ("least", "statuses", "summary"),
    [
        ("2", BOTH, "warning (c)"),
        ("2", ("critical",), ""),
        ("66%", ("critical",), ""),
        ("67%", BOTH, "critical (c; 2 of 3 instances healthy, minimum 67%)"),
        ("1 web=3", BOTH, "critical (c; 2 of 3 instances healthy, minimum 3)"),
    ],
)
def test_a_minimum_decides_whether_a_service_is_critical(least, statuses, summary):
    history = {0: [*passing("a", "b"), check("c", "web")]}
    expected = [(35, f"service web is {summary}")] if summary else []
    assert messages(history, least=least, statuses=statuses) == expected


def test_a_receiver_that_was_down_gets_the_outage_that_it_missed():
    log = messages({0: [check("a", "web")], 40: passing("a")}, down=range(100))
    assert [summary for _, summary in log] == [
        "service web was critical",
        "service web has no failing checks",
    ]


def test_an_undecided_alert_is_repeated_so_that_it_does_not_expire():
    flaps = {n: [check("a", "web")] if n % 20 > 9 else passing("a") for n in range(99)}
    log = messages(flaps, b'{"service/web":["critical","0"]}', repeat=60, end=99)
    assert log == [(65, "service web is critical")]


def test_retries_back_off_and_alertmanager_gets_repeats():
    log = messages({0: [check("a", "web")]}, repeat=60, down=range(45))
    assert [time for time, _ in log] == [50, 65, 125, 185]


def test_many_alerts_are_split():
    log = messages({0: [check("a", f"s{n}") for n in range(250)]}, end=45)
    assert [(time, len(alerts)) for time, *alerts in log] == [
        (35, 100),
        (36, 100),
        (37, 50),
    ]


def test_a_failing_node_fails_its_services_unless_they_are_in_maintenance():
    def failing(*checks, **rules):
        services = [*passing("n1"), *passing("n1", service="db")]
        log = messages({0: [*services, *checks]}, end=40, **rules)
        return [text.split()[1] for _, *texts in log for text in texts]

    node = check("n1")
    assert failing(node) == ["n1", "db", "web"]
    assert failing(node, services=frozenset({"web"})) == ["web"]
    maintenance = check("n1", "db", check_id="_service_maintenance:db")
    assert failing(node, maintenance) == ["n1", "web"]
    assert not failing(check("n1", "db"), check("n1", check_id="_node_maintenance"))
    assert not failing(check("n1", "db", "warning"), statuses=("critical",))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("", "Specify -webhook"),
        ("-webhook=hooks.example/x", "-webhook needs an http://"),
        ("-alertmanager=http://127.0.0.1:port", "-alertmanager needs an http://"),
        ("-webhook=@/no/such/file", "no such file"),
        ("-for=-1s true", "-for cannot be negative"),
        ("-group-wait=-1s true", "-group-wait cannot be negative"),
        ("-kv-prefix=/ true", "-kv-prefix cannot be empty"),
        ("-label=a-b=c true", "not a Prometheus label name"),
        ("-severity=passing true", "must be warning or critical"),
        ("-min-healthy=0 true", "must be a number from 1"),
        ("-min-healthy=web=101% true", "must be a number from 1"),
        ("-min-healthy=1 -min-healthy=2 true", "two values for all services"),
        ("-status-addr=nowhere true", "cannot serve the status page"),
        ("./missing.sh", "not an executable program"),
    ],
)
def test_invalid_flags_are_rejected(words, message, capfd):
    assert main(["watch", "alerts", "-http-addr=127.0.0.1:1", *words.split()]) == 1
    error = capfd.readouterr().err
    assert message in error
    assert "check -http-addr" not in error


def test_alerts_is_still_a_valid_name_for_a_handler(capfd):
    assert main(["watch", "-type=key", "alerts"]) == 1
    assert "Must specify a single key" in capfd.readouterr().err


def test_flags_choose_when_to_forget_and_where_to_record(tmp_path, monkeypatch):
    async def start(*arguments):
        started.append(arguments)

    started = []
    monkeypatch.setattr(cli, "_send_alerts", start)

    def read(*words):
        assert main(["watch", "alerts", "-http-addr=127.0.0.1:1", *words, "true"]) == 0
        flags, rules, [receiver] = started.pop()
        path = cli._state_file(flags, from_flags(flags), receiver)
        history = {0: [check("a", "web")], 40: []}
        log = messages(history, forget_after=rules.forget_after)
        return path.parent, [time for time, text in log if "now ignored" in text]

    assert read("-forget-after=100s", f"-state-dir={tmp_path}") == (tmp_path, [175])
    directory, forgotten = read("-forget-after=0")
    assert (directory.parts[-2:], forgotten) == (("pyconsul", "alerts"), [])


@pytest.mark.parametrize(("status", "count"), [("passing", 0), ("critical", 2)])
def test_a_node_that_is_kept_for_its_leases_counts_as_absent(status, count):
    before = [check("n", status=status, check_id="serfHealth")]
    kept = [check("n", check_id="serfHealth", output=KEPT_OUTPUT)]
    log = messages({0: before, 50: kept})
    assert log == messages({0: before, 50: []})
    assert len(log) == count


def test_maintenance_does_not_end_an_outage():
    def paused(*nodes):
        return [check(n, "web", check_id="_service_maintenance:web") for n in nodes]

    down = [check("a", "web"), check("b", "web")]
    history = {0: down, 40: down + paused("a", "b"), 100: passing("a", "b")}
    for least in ("", "2", "web=2"):
        assert messages(history, least=least)[1:] == [
            (75, "service web is critical (all instances are in maintenance mode)"),
            (135, "service web has no failing checks"),
        ]
    for later in (paused("a", "b") + passing("c"), []):
        history = {0: down + passing("c"), 40: paused("a", "b", "c"), 41: later}
        assert all("critical" in text for _, text in messages(history, least="50%"))
    assert len(messages({0: paused("a")}, least="web=1")) == 1
    node = [check("n"), check("n", check_id="_node_maintenance")]
    log = messages({0: node[:1], 40: node, 100: node[1:]})
    assert [time for time, _ in log] == [35, 135]


@pytest.mark.parametrize(("failing_s", "count"), [(9, 1), (7, 1), (5, 0), (2, 0)])
@pytest.mark.parametrize("others", [(), ("b",)])
def test_a_check_that_fails_most_of_the_time_is_reported(failing_s, count, others):
    states = passing("a", *others), [check("a", "web"), *passing(*others)]
    assert len(messages({n: states[n % 10 < failing_s] for n in range(200)})) == count


def test_a_service_that_recovered_can_be_deregistered():
    assert messages({0: [check("a", "web")], 20: passing("a"), 22: []}) == []


@pytest.mark.parametrize("service", ["", "web"])
def test_a_failure_that_acls_hide_is_not_a_recovery(service):
    others = passing("b", service=service)
    history = {
        0: [check("a", service), *others],
        40: [check("a", service, output=HIDDEN), *others],
        100: passing("a", "b", service=service),
    }
    [(_, failure), (time, recovery)] = messages(history)
    assert "is critical" in failure
    assert (time, recovery.endswith("has no failing checks")) == (135, True)


def test_the_recovery_of_a_deregistered_node_says_so():
    assert messages({0: [check("n")], 40: []})[1:] == [
        (75, "node n or its checks were deregistered, and it is now ignored")
    ]


def test_the_recovery_of_a_subject_that_new_flags_exclude_says_so():
    sent = b'{"service/db": ["critical", "x"], "node/n": ["critical", "x"]}'
    checks = [check("n"), check("n", "db"), *passing("a")]
    assert messages({0: checks}, sent, services=frozenset({"web"})) == [
        (35, "node n is no longer monitored", "service db is no longer monitored")
    ]
