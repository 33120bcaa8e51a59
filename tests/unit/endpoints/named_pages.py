"""A request for each UI page, about the records of ``named_records.py``."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest
from named_records import id_of
from named_site import ID

from pyconsul.state import commands
from pyconsul.types.messages import KVSRequest
from pyconsul.types.records import DirEntry, Stamp
from pyconsul.ui.diagnoses import Diagnoses
from pyconsul.ui.routes import add_routes
from pyconsul_client.override_names import maint_rule_name

_DRAIN = f"overrides/{maint_rule_name('mine', '')}/drain?node=mine"
TARGETS = {
    "acls/advice/{}": [f"acls/advice/{ID}"],
    "config/{}/{}": ["config/service-defaults/mine"],
    "config/{}/{}/delete": ["config/service-defaults/mine/delete"],
    "download/*": ["download/mine/key"],
    "export/*": ["export/mine/"],
    "intentions/{}": [f"intentions/{ID}"],
    "intentions/{}/{}": ["intentions/mine-caller/mine"],
    "intentions/{}/{}/delete": ["intentions/mine-caller/mine/delete"],
    "kv/*": [
        "kv/",
        *(f"kv/mine/{rest}" for rest in ("", "?deep=no", "?q=v", "create")),
        *(f"kv/mine/?do={do}" for do in ("delete", "history", "import", "move")),
        "kv/mine/lock/edit",
        *(f"kv/mine/key/edit?do={do}" for do in ("", "delete", "edit", "history")),
    ],
    "overrides/{}/drain": [_DRAIN],
    "rollouts/{}": ["rollouts/rollouts%252Fmine"],
    "search": ["search?q=mine"],
    "sessions/{}": [f"sessions/{ID}"],
}
"""The requests of a page, unless ``mine`` or its ID can fill in the page's path."""

_serial = count()


def targets(pages):
    """Return the requests for some pages, relative to the datacenter."""
    found = []
    for page in pages:
        has_id = page.path.startswith(("acls/tokens", "acls/policies", "acls/roles"))
        path = page.path.replace("{}", ID if has_id else "mine").replace("*", "tags")
        found += TARGETS.get(page.path, [path])
    return found


def serve_pages(site):
    """Add the UI, and a lock and a rollout for its pages."""
    add_routes(site.app.routes, "/ui/")
    site.apply(lock("mine", "mine/lock"))
    site.apply(lock("mine", f"rollouts/mine/{ID}", b'{"Host": "mine"}'))


async def open_page(target, site):
    """Return the response to a request that the page cache has not seen."""
    is_common = target.endswith(".html") or target == "oidc/callback"
    url = f"/ui/{'' if is_common else 'dc1/'}{target}{'&' if '?' in target else '?'}"
    return await site.send("GET", f"{url}serial={next(_serial):06}")


@pytest.fixture
def one_thread(monkeypatch):
    """Render in the test's thread, without the cluster checks."""

    async def run_in_executor(loop, executor, function, *args):
        return function(*args)

    async def no_diagnosis(*_):
        return None

    monkeypatch.setattr(asyncio.BaseEventLoop, "run_in_executor", run_in_executor)
    monkeypatch.setattr(Diagnoses, "get", no_diagnosis)


def lock(name, key, value=b""):
    """Return the command with which the session of that name locks a key."""
    entry = DirEntry(key=key, value=value, session=id_of(name), stamp=Stamp(time=1))
    return commands.encode_kvs(KVSRequest(op="lock", dir_ent=entry))
