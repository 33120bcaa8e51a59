"""Both tools replace revoked leases and certificates, and nothing else."""

from __future__ import annotations

import itertools

import pytest
from scale import scaled
from vault_world import (
    APPLY_S,
    CERTIFICATE,
    LEASE,
    OUTAGES,
    TTL_S,
    Envconsul,
    Template,
    World,
)

from pyconsul_toolkit.vault.records import Secret, parse_request
from pyconsul_toolkit.vault.revocation import Urgency, certificate_path

SLACK_S = APPLY_S + 3
BACKOFF_S = 60
"""The default ``max_backoff``, by which a failed replacement delays the next one."""


@pytest.fixture
def world(monkeypatch, tmp_path):
    return World(monkeypatch, tmp_path, 0)


class Incident:
    """Random events, during which the guarantee is checked every two seconds."""

    def __init__(self, world):
        self.world, self.vault, self.random = world, world.vault, world.random
        self.vault.stores_certificates = self.random.random() < 0.5
        for kind in (Envconsul, Template, Template):
            world.add(kind, logs_in=self.random.random() < 0.8)
        self.reachable_at, self.has_rejected = 0.0, False
        self.given_up = set()
        """The valid secrets that an operator has asked to replace."""

    def play(self, steps):
        events = [self.revoke] * 3 + [self.reload, self.restart, self.toggle_outage] * 2
        for _ in range(steps):
            event = self.random.choice([*events, self.revoke_token, self.replace])
            event(self.random.choice(self.world.hosts))
            self.wait(self.random.choice([0.005, 0.015, 1, 20, self.limit_s + 90]))
            if self.vault.outage and self.random.random() < 0.5:
                self.toggle_outage(None)
        if self.vault.outage:
            self.toggle_outage(None)
        self.wait(self.limit_s + BACKOFF_S)
        for host in self.world.hosts:
            assert bool(host.problem()) == self.has_dead_token(host), host.problem()
            for old, new in itertools.pairwise(host.history):
                dropped = {*old.values()} - {*new.values()}
                assert dropped <= self.vault.revoked.keys() | self.given_up

    @property
    def limit_s(self):
        return max(self.world.interval_s, 60) + SLACK_S

    def has_dead_token(self, host):
        return host.block.get("token") in self.vault.revoked

    def wait(self, seconds):
        while seconds > 0:
            self.world.run(min(seconds, 2))
            seconds -= 2
            for host in self.world.hosts:
                self.judge(host)

    def judge(self, host):
        vault, now = self.vault, self.world.now
        revoked = [name for name in host.values.values() if name in vault.revoked]
        for name in revoked:
            assert host.problem() or name not in vault.reported
            if now > max(vault.revoked[name], self.reachable_at) + self.limit_s:
                assert self.has_dead_token(host), (name, host.problem())
                assert host.problem()
        recent = [*host.history[-2:], host.newest()]
        has_ended = any(n in vault.revoked for each in recent for n in each.values())
        if host.values and not (has_ended or self.has_dead_token(host)):
            # Only a successful read shows that an earlier rejection has ended.
            assert self.has_rejected or not host.problem()

    def revoke(self, host):
        if host.values:
            name = self.random.choice(sorted(host.values.values()))
            self.vault.revoke(name)
            if self.random.random() < 0.3:
                self.vault.queued.add(name)

    def revoke_token(self, host):
        if lease := host.values.get(LEASE):
            self.vault.revoke(self.vault.owners[lease])

    def toggle_outage(self, _):
        vault = self.vault
        vault.outage = "" if vault.outage else self.random.choice(sorted(OUTAGES))
        self.has_rejected |= vault.outage in ("denied", "bad request")
        self.reachable_at = float("inf") if vault.outage else self.world.now

    def reload(self, host):
        host.reload()

    def replace(self, host):
        self.given_up |= self.vault.owners.keys()
        host.reload(replace_on_reload=True)

    def restart(self, host):
        host.stop()
        host.start()


@pytest.mark.parametrize("seed", range(scaled(12, 400)))
def test_any_order_of_revocations_outages_reloads_and_restarts(
    monkeypatch, tmp_path, seed
):
    Incident(World(monkeypatch, tmp_path, seed, [5, 60, 300][seed % 3])).play(25)


@pytest.mark.parametrize("outage", ["", *OUTAGES])
@pytest.mark.parametrize(("refresh_s", "checks"), [(5, 60), (300, 12)])
def test_an_idle_tool_asks_once_per_secret_and_interval(
    world, refresh_s, checks, outage
):
    world.interval_s = refresh_s
    host = world.add(Template)
    world.vault.outage = outage
    world.vault.checks.clear()
    world.run(3600)
    assert world.vault.checks == dict.fromkeys(host.values.values(), checks)
    assert (len(host.history), host.problem()) == (1, "")
    lease = host.manager.status().secrets[0]
    assert (lease.path, bool(lease.unconfirmed_since)) == (LEASE, bool(outage))


def test_hosts_that_start_together_notice_at_different_times(world):
    for _ in range(40):
        world.hosts.append(Envconsul(world, logs_in=True))
        world.hosts[-1].start()
    world.run(APPLY_S + 1)
    for host in world.hosts:
        host.reload()
        world.run(0.1)
    for host in world.hosts:
        world.vault.revoke(host.values[LEASE])
    world.run(150)
    assert 10 < sum(len(host.history) - 1 for host in world.hosts) < 30


def test_a_denial_at_the_time_of_a_renewal_replaces_nothing(world):
    host = world.add(Envconsul)
    world.run(0.5 * TTL_S)
    world.vault.outage = "denied"
    world.run(0.18 * TTL_S)
    assert not host.problem()
    world.vault.outage = ""
    world.run(TTL_S)
    assert len(host.history) == 1


def test_a_lease_that_expires_in_an_outage_fails_the_health(world):
    host = world.add(Envconsul)
    world.vault.outage = "sealed"
    world.run(TTL_S - 20)
    assert not host.problem()
    world.run(30)
    assert f"{LEASE}: it has expired" in host.problem()


def test_failing_probes_cause_early_checks_with_backoff(world):
    def probe(**result):
        host.call(lambda: host.manager.probed(**result))

    host = world.add(Envconsul)
    world.vault.checks.clear()
    for _ in range(3600):
        probe(is_healthy=False)
        world.run(1)
    assert (world.vault.checks.total(), len(host.history)) == (12 + 9, 1)
    world.run(5)
    probe(is_healthy=True)
    world.vault.revoke(host.values[LEASE])
    probe(is_healthy=False)
    world.run(SLACK_S)
    assert len(host.history) == 2


def test_a_token_with_limited_uses_is_never_spent_on_a_lookup(world):
    world.vault.num_uses = 5
    host = world.add(Template)
    host.reload()
    world.run(3600)
    assert [*world.vault.checks] == [host.values[CERTIFICATE]]


def test_replacements_slow_down_while_even_new_leases_are_invalid(world):
    host = world.add(Envconsul)
    world.vault.knows_leases = False
    world.run(300 * 64)
    assert 6 <= len(host.history) <= 9


def test_each_of_many_revocations_in_a_row_takes_one_interval(world):
    host = world.add(Envconsul)
    for count in range(2, 8):
        world.vault.revoke(host.values[LEASE])
        end = world.now + 300 + SLACK_S
        assert world.clock.run_until(end, lambda n=count: len(host.history) == n)


@pytest.mark.parametrize("is_revoked", [False, True])
def test_only_a_valid_secret_can_wait_for_the_restart_of_a_reload(world, is_revoked):
    host = world.add(Envconsul)
    host.manager.is_in_use = lambda _: False
    if is_revoked:
        world.vault.revoke(host.values[LEASE])
    else:
        world.vault.outage = "sealed"
    host.reload(replace_on_reload=True)
    world.run(5)
    assert host.manager.is_reloading != is_revoked
    world.vault.outage = ""
    world.run(280)
    assert (bool(host.problem()), host.manager.is_reloading) == (is_revoked, False)
    assert host.manager.urgency is (Urgency.ENDED if is_revoked else Urgency.REQUESTED)
    world.run(40)
    assert host.manager.urgency >= Urgency.DUE


@pytest.mark.parametrize(
    ("path", "mount"),
    [
        ("pki/issue/web", "pki"),
        ("team/pki/issuer/next/issue/web", "team/pki"),
        ("pki/sign/issue", "pki"),
        ("pki/sign-verbatim", "pki"),
        ("pki/root/sign-intermediate", "pki"),
        ("pki/root/generate/internal", ""),
    ],
)
def test_the_path_that_shows_a_revocation(path, mount):
    secret = Secret(data=b'{"certificate": "PEM", "serial_number": "0a:1b"}')
    found = certificate_path(parse_request(path, [""])[0], secret)
    assert found == (mount and f"{mount}/cert/0a:1b")
