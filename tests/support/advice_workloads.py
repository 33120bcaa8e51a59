"""Synthetic workloads that measure the precision and recall of policy advice.

A workload is a list of programs and the names that exist in the cluster. Each program
has fixed needs, which recur, and streams, which use a new name each time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field
from random import Random
from statistics import fmean
from typing import NamedTuple

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import parse
from pyconsul.advice.proposal import Advisor
from pyconsul.advice.store import UseStore
from pyconsul.advice.uses import Subject, Use, parse_kind
from pyconsul.lib.timeslice import run_to_end
from pyconsul.types.advice import AdviceRequest

FIRST_DAY = 20_000
FUTURE_DAYS = 28
DAYS = 28 + FUTURE_DAYS


@dataclass
class Program:
    rng: Random
    uses: list = field(default_factory=list)
    """The uses that the program needs, as (day, kind, name)."""
    borrowed: list = field(default_factory=list)
    """The uses of a person who borrowed the token."""
    directories: list = field(default_factory=list)
    """The (resource, prefix) pairs that no policy can avoid allowing."""

    def needs(self, kind, name, weights=(85, 12, 3)):
        """Use a name daily, weekly or every 28 days, with the given odds."""
        (period,) = self.rng.choices((1, 7, 28), weights)
        days = range(self.rng.randrange(period), DAYS, period)
        self.uses += ((day, kind, name) for day in days)

    def stream(self, kind, prefix, suffix="", gap=(1, 1), per_day=(1, 1), name=None):
        """Use new names below a prefix, with a gap of some days between them."""
        self.directories.append((parse_kind(kind).resource, prefix))
        day = self.rng.randrange(gap[1])
        while day < DAYS:
            for _ in range(self.rng.randint(*per_day)):
                middle = name(day) if name else f"{self.rng.getrandbits(32):08x}"
                self.uses.append((day, kind, f"{prefix}{middle}{suffix}"))
            day += self.rng.randint(*gap)


def applications(rng):
    """Applications with a directory of their own, shared keys and job queues."""
    shared = [f"shared/{group}/k{n}" for group in "abcde" for n in range(40)]
    services = [f"service{n}" for n in range(150)]
    others = {
        "key": [*shared, *(f"queue/other{n}/state" for n in range(400))],
        "service": services,
    }
    programs = []
    for n in range(200):
        one, own = Program(rng), f"app/p{n}/"
        programs.append(one)
        for key in range(rng.randint(2, 12)):
            one.needs("key:read", f"{own}k{key}")
        others["key"] += (f"{own}other{key}" for key in range(rng.randint(0, 4)))
        for key in rng.sample(shared, rng.randint(0, 4)):
            one.needs("key:read", key)
        for service in rng.sample(services, rng.randint(1, 6)):
            one.needs("service:read", service)
        if rng.random() < 0.3:
            family = [f"family{n % 20}-m{member}" for member in range(8)]
            others["service"] = others["service"] + family
            for service in rng.sample(family, rng.randint(2, 8)):
                one.needs("service:read", service)
        if (draw := rng.random()) < 0.35:
            prefix = "queue/" if draw < 0.1 else f"jobs/p{n}/"
            one.stream("key:write", prefix, "/state", per_day=(1, 3))
        if rng.random() < 0.2:
            one.stream("node:write", f"p{n}-i-", gap=(1, 3))
        if rng.random() < 0.3:
            one.needs("key:write", f"locks/p{n}")
        if rng.random() < 0.1:
            one.needs("event:write", f"deploy-p{n}")
        if rng.random() < 0.03:
            day = rng.randrange(14)
            one.borrowed = [(day, "key:read", k) for k in rng.sample(others["key"], 5)]
    return programs, others


def batch_platform(rng):
    """Teams with layered configuration, dated results and autoscaled workers."""
    odds = (80, 17, 3)
    services = [f"team{n % 10}-job{n}" for n in range(150)]
    others = {"key": [], "service": services}
    programs = []
    for n in range(150):
        one, team = Program(rng), f"team{n % 10}"
        programs.append(one)
        own = [f"config/{team}/job{n}/k{key}" for key in range(rng.randint(4, 10))]
        common = [f"config/{team}/common/k{key}" for key in range(6)]
        others["key"] += own + common + [f"flags/{team}/f{flag}" for flag in range(9)]
        for key in own[rng.randint(0, 2) :] + rng.sample(common, 3):
            one.needs("key:read", key, odds)
        for service in rng.sample(services, rng.randint(1, 5)):
            one.needs("service:read", service, odds)
        if rng.random() < 0.5:
            gap = rng.choice([(1, 1), (3, 4)])
            one.stream("key:write", f"results/job{n}/", gap=gap, name="day{}".format)
        if rng.random() < 0.25:
            one.needs("key_prefix:read", f"flags/{team}/", odds)
            one.directories.append(("key", f"flags/{team}/"))
        if rng.random() < 0.3:
            one.stream("session:write", f"worker-job{n}-", gap=(1, 3))
    return programs, others


def tenant_workers(rng):
    """Workers that serve a few of 1,000 tenants on random days, and weekly releases."""
    tenants = [f"tenants/t{n}/settings" for n in range(1000)]
    shards = [f"db.shard-{n}" for n in range(32)]
    others = {"key": list(tenants), "service": shards}
    programs = []
    for n in range(100):
        one = Program(rng)
        programs.append(one)
        for key in rng.sample(tenants, rng.randint(5, 40)):
            one.uses += (
                (d, "key:read", key) for d in range(DAYS) if rng.random() < 0.5
            )
        for shard in rng.sample(shards, rng.randint(2, 6)):
            one.needs("service:read", shard)
        one.stream("key:write", f"cache/w{n}/", per_day=(1, 20))
        one.stream("key:read", f"deploy/w{n}/", "/manifest", (4, 7), name="v{}".format)
        one.needs("event:write", f"flush-w{n}")
    return programs, others


def build_runners(rng):
    """Runners that build a few repositories on working days, with secrets per stage."""
    repositories = [f"ci/repos/r{n}/" for n in range(300)]
    stages = ("build", "test", "deploy", "signing")
    keys = [f"{one}{stage}/env" for one in repositories for stage in stages]
    others = {"key": keys, "service": [f"registry-{n}" for n in range(12)]}
    working_days = [day for day in range(DAYS) if day % 7 < 5]
    programs = []
    for n in range(120):
        one = Program(rng)
        programs.append(one)
        for repository in rng.sample(repositories, rng.randint(1, 8)):
            activity = rng.uniform(0.3, 1)
            days = [day for day in working_days if rng.random() < activity]
            for stage in stages[: rng.randint(1, 4)]:
                one.uses += ((d, "key:read", f"{repository}{stage}/env") for d in days)
        for service in rng.sample(others["service"], rng.randint(1, 12)):
            one.needs("service:read", service, (70, 30, 0))
        one.stream("key:write", f"ci/runs/runner{n}/", "/log", (1, 2), (1, 6))
    return programs, others


def regional_services(rng):
    """Services with per-region settings, canary instances and weekly reports."""
    regions = ("us-east", "us-west", "eu-west", "eu-north", "ap-south")
    services = [f"svc{n}_{region}" for n in range(40) for region in regions]
    others = {"key": [], "service": services}
    programs = []
    for n in range(120):
        one = Program(rng)
        programs.append(one)
        count = rng.randint(3, 15)
        own = rng.sample(regions, rng.randint(1, 5))
        for region in regions:
            keys = [f"settings/app{n}/{region}/s{key}" for key in range(count)]
            others["key"] += keys
            for key in keys if region in own else ():
                if rng.random() < 0.95:
                    one.needs("key:read", key, (90, 9, 1))
        for service in rng.sample(range(40), rng.randint(1, 4)):
            for region in own:
                one.needs("service:read", f"svc{service}_{region}")
        if rng.random() < 0.4:
            one.stream("service:write", f"app{n}-canary-", gap=(2, 4))
        if rng.random() < 0.15:
            one.stream("key:write", f"reports/app{n}/", gap=(7, 7), name="w{}".format)
    return programs, others


WORKLOADS = {
    "applications": applications,
    "batch platform": batch_platform,
    "tenant workers": tenant_workers,
    "build runners": build_runners,
    "regional services": regional_services,
}


class Score(NamedTuple):
    """Means over all tokens."""

    precision: float
    recall: float
    rules: float
    refused: float
    strict_precision: float
    """The precision if other programs' names in a shared queue count as unneeded."""


def score(workload, seed, days, programs_max=None):
    """Watch a workload for ``days`` days, and test the advice on the next 28."""
    programs, others = workload(Random(seed))
    names = defaultdict(
        set, {resource: set(found) for resource, found in others.items()}
    )
    for one in programs:
        for day, kind, name in one.uses:
            if day < days and not parse_kind(kind).prefix:
                names[parse_kind(kind).resource].add(name)
    ordered = {resource: sorted(found) for resource, found in names.items()}

    def existing(resource, prefix, limit):
        found = ordered.get(resource, [])
        start = bisect_left(found, prefix)
        end = bisect_left(found, prefix + "\U0010ffff")
        return found[start : min(end, start + limit)]

    advisor = Advisor(
        request=AdviceRequest(window_days=days),
        today=FIRST_DAY + days - 1,
        existing=existing,
    )
    scores = [_score_one(one, advisor, days) for one in programs[:programs_max]]
    return Score(*map(fmean, zip(*scores, strict=True)))


def _score_one(program, advisor, days):
    store, subject = UseStore(100_000), Subject("token")
    for day, kind, name in sorted(program.uses + program.borrowed):
        if day < days:
            store.add(subject, kind, name, Use(1, FIRST_DAY + day))
    advice = run_to_end(advisor.advise(subject, None))
    rules = parse(advice.rules)
    authz = Authorizer(rules, default_allow=False)
    allowed = {
        (rule.resource, name)
        for rule in rules
        for name in (
            advisor.existing(rule.resource, rule.name, 10**6)
            if rule.prefix
            else [rule.name]
        )
    }
    used = {(parse_kind(kind).resource, name) for _, kind, name in program.uses}
    needed = used | {
        (resource, name)
        for resource, prefix in program.directories
        for name in advisor.existing(resource, prefix, 10**6)
    }
    strict = {one for one in needed if one in used or not one[1].startswith("queue/")}
    future = {
        (parse_kind(kind), name)
        for day, kind, name in program.uses
        if days <= day < days + FUTURE_DAYS
    }
    passed = sum(authz.decide(k.resource, name).level >= k.level for k, name in future)
    return Score(
        precision=len(allowed & needed) / len(allowed),
        recall=passed / len(future),
        rules=len(rules),
        refused=passed < len(future),
        strict_precision=len(allowed & strict) / len(allowed),
    )
