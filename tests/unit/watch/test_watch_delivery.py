"""Generated histories check the delivery guarantee, in virtual time."""

import asyncio
import json
import random
import signal
from uuid import UUID

import anyio
import jumping_time
import pytest
from msgspec.structs import replace
from scale import scaled

from pyconsul_client.client import Client
from pyconsul_client.http.responses import Response
from pyconsul_client.options import Options
from pyconsul_toolkit.watches.handlers import HandlerResult
from pyconsul_toolkit.watches.plans import read_plans
from pyconsul_toolkit.watches.runner import Watches
from pyconsul_toolkit.watches.watcher import Watcher, WatchOptions
from pyconsul_watch.seen_events import SeenFile

SEEDS = range(scaled(5, 500, quick=2))


class Source:
    """A transport that serves one list with blocking queries."""

    surplus = False

    def __init__(self):
        self.items, self.index, self._changed = [], 1, asyncio.Event()

    def set(self, items):
        self.items, self.index = items, self.index + 1
        self._changed.set()
        self._changed = asyncio.Event()

    async def fetch(self, target, within):
        if f"index={self.index}&" in target:
            await self._changed.wait()
        headers = {"x-consul-index": str(self.index)}
        return Response(200, headers, json.dumps(self.items).encode())

    get = fetch

    def lane(self):
        return self

    async def aclose(self):
        pass


class SlowHandler:
    """Applies each call at its start, and then fails if the history says so."""

    def __init__(self, history):
        self._history, self._is_signalled = history, False

    async def call(self, call):
        history, data = self._history, json.loads(call.text)
        history.started.append(data)
        await asyncio.sleep(history.rng.uniform(0, 2))
        if self._is_signalled or history.rng.random() < history.failure_rate:
            return HandlerResult("failed")
        history.succeeded.append(data)
        return HandlerResult()

    def send_signal(self, number):
        self._is_signalled = True

    async def aclose(self):
        pass


class History:
    def __init__(self, seed, watch, options, failure_rate=0.4, state=None):
        self.rng, self.source = random.Random(seed), Source()
        self.started, self.succeeded, self.forgotten = [], [], []
        self.failure_rate = failure_rate
        (self._plan,) = read_plans([watch], [], handlers=False)
        self._options, self._state = options, state

    def run(self, write, disturbances):
        jumping_time.run(lambda: self._run(write, disturbances))

    async def _run(self, write, disturbances):
        async with anyio.create_task_group() as group:
            watches, plan = Watches(group, self._make, self._watch), self._plan
            for step in range(40):
                match self.rng.choice([*disturbances, "", "", ""]):
                    case "token":
                        plan = replace(plan, token=str(step))
                    case "handler":
                        plan = replace(plan, argv=(str(step),))
                    case "restart":
                        await watches.stop(signal.SIGTERM)
                        watches.configure([])
                    case "reboot":
                        await watches.stop(signal.SIGTERM)
                        watches.configure([])
                        self.forgotten += self.source.items
                        self.source.set([])
                watches.configure([plan])
                write(self)
                await asyncio.sleep(self.rng.uniform(0, 2))
            self.failure_rate = 0
            await asyncio.sleep(100)
            write(self, is_last=True)
            await asyncio.sleep(100)
            assert self._token == plan.token
            group.cancel_scope.cancel()

    def _make(self, plan):
        slot = self._state and self._state.slot(plan.given)
        return Watcher(plan, SlowHandler(self), self._options, self, slot=slot)

    async def _watch(self, plan, watcher):
        self._token = plan.token
        await watcher.watch(Client(options=Options(), transport=self.source))

    def handled(self, done):
        pass

    def wrong(self, *problem):
        assert str(problem[0]).startswith("Retrying the handler"), problem

    failed = wrong


def fire(history, is_last=False):
    source = history.source
    source.set([*source.items, {"ID": str(UUID(int=source.index))}])


def edit(history, is_last=False):
    source, key = history.source, "last" if is_last else history.rng.choice("abcd")
    items = [item for item in source.items if item["Key"] != key]
    if is_last or history.rng.random() < 0.6:
        items.append({"Key": key, "ModifyIndex": source.index})
    source.set(items)


def ids(*calls):
    return [event["ID"] for call in calls for event in call]


def versions(items):
    return {item["Key"]: item["ModifyIndex"] for item in items or ()}


@pytest.mark.parametrize("parallel", ["join", "replace", "queue"])
@pytest.mark.parametrize("seed", SEEDS)
def test_each_event_is_in_exactly_one_successful_call(seed, parallel, tmp_path):
    state, options = SeenFile(str(tmp_path / "seen")), WatchOptions(parallel=parallel)
    history = History(seed, {"type": "event"}, options, state=state)
    history.run(fire, ["token", "handler", "restart", "reboot"])
    state.close()
    assert ids(*history.succeeded) == ids(history.forgotten, history.source.items)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_plain_watch_repeats_nothing_after_a_failure_or_a_new_token(seed):
    history = History(seed, {"type": "event"}, WatchOptions())
    history.run(fire, ["token"])
    assert ids(*history.started) == ids(history.source.items)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_new_handler_gets_only_unhandled_events(seed):
    history = History(seed, {"type": "event"}, WatchOptions(), failure_rate=0)
    history.run(fire, ["token", "handler"])
    assert ids(*history.succeeded) == ids(history.source.items)


@pytest.mark.parametrize("parallel", ["join", "replace", "queue", "drop"])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_successful_diff_repairs_a_partly_updated_copy(seed, parallel):
    watch = {"type": "keyprefix", "prefix": "p"}
    history = History(seed, watch, WatchOptions(diff=True, parallel=parallel))
    history.run(edit, ["token"])
    copy, position = {}, None
    for diff in history.started:
        assert diff["old"] == position
        succeeds = any(diff is call for call in history.succeeded)
        for key in diff["added"] + diff["changed"] + diff["removed"]:
            if succeeds or history.rng.random() < 0.5:
                copy.pop(key, None)
                if key not in diff["removed"]:
                    copy[key] = versions(diff["new"])[key]
        if succeeds:
            position = diff["new"]
            assert copy == versions(position)
    assert copy == versions(history.source.items)


@pytest.mark.parametrize("parallel", ["join", "replace", "queue", "drop"])
@pytest.mark.parametrize("diff", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_retry_delivers_the_last_change_once(seed, diff, parallel):
    def write(history, is_last=False):
        edit(history, is_last)
        if is_last:  # No later change repairs these failures.
            history.failure_rate = 1
            loop = asyncio.get_running_loop()
            loop.call_later(20, setattr, history, "failure_rate", 0)

    options = WatchOptions(on_error="retry", diff=diff, parallel=parallel)
    history = History(seed, {"type": "keyprefix", "prefix": "p"}, options)
    history.run(write, ["token"])

    def count_last(calls):
        return sum("last" in versions(call["new"] if diff else call) for call in calls)

    assert count_last(history.succeeded) == 1
    assert 3 <= count_last(history.started) <= 7
