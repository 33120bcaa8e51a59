"""The running tool, ``-once``, ``-data`` and a recording give the same files."""

import json
import random

import pytest
from generated_templates import WORDS, PlainJinja, World, go_files, jinja_files
from scale import scaled
from template_process import run


@pytest.fixture
def once(tmp_path, agent):
    def render(*flags):
        done = run(
            tmp_path, *flags, CONSUL_HTTP_ADDR=f"127.0.0.1:{agent.ports['http']}"
        )
        assert done.returncode == 0, done.stderr

    return render


def publish(agent, world):
    for word in WORDS:
        if f"optional/{word}" not in world.kv:
            agent.request("DELETE", f"/v1/kv/optional/{word}")
    for key, value in world.kv.items():
        agent.put(f"/v1/kv/{key}", value.encode())
    for name in WORDS:
        instances = {item["node"]: item for item in world.services.get(name, ())}
        for node in WORDS:
            if item := instances.get(node):
                service = {"Service": name, "Port": item["port"], "Meta": item["meta"]}
                body = {"Node": node, "Address": "127.0.0.1", "Service": service}
                agent.put("/v1/catalog/register", body)
            else:
                agent.request(
                    "PUT", "/v1/catalog/deregister", {"Node": node, "ServiceID": name}
                )


@pytest.mark.grants("agent:read")
@pytest.mark.parametrize("seed", range(scaled(1, 40)))
def test_generated_templates_and_histories(agent, start, once, tmp_path, seed):
    rng = random.Random(seed)
    world, mains, plain = World(rng), [], {}
    [server] = agent.eventually("/v1/catalog/service/consul", bool)
    world.services["consul"] = [
        {"node": "n1", "port": server["ServicePort"], "meta": {}}
    ]
    world.kv["consul"] = "a"
    for number, generate in enumerate([jinja_files, go_files] * 3):
        files, directory = generate(rng), tmp_path / str(number)
        directory.mkdir()
        for name, text in files.items():
            (directory / name).write_text(text)
        mains += directory.glob("main.*")
        if generate is jinja_files:
            plain[number] = PlainJinja(files, world)

    def flags(mode):
        return [f"-template={main}:{mode}{n}" for n, main in enumerate(mains)]

    publish(agent, world)
    tool = start(*flags("running"))
    for _ in range(scaled(3, 10)):
        data = world.data() | {"nodes": {"n1": {}}}
        (tmp_path / "data.json").write_text(json.dumps(data))
        once("-once", *flags("once"))
        once("-data=data.json", *flags("data"))
        for number in range(len(mains)):
            text = (tmp_path / f"once{number}").read_text()
            assert (tmp_path / f"data{number}").read_text() == text
            assert number not in plain or plain[number].render() == text
            tool.wrote(f"running{number}", text)
        for _ in range(4):
            world.change()
        publish(agent, world)


@pytest.mark.open_agent
def test_a_recording_reproduces_every_kind_of_lookup(agent, once, tmp_path):
    publish(agent, World(random.Random(1)))
    agent.put("/v1/kv/a/binary?flags=3", b"\xff\0")
    agent.put("/v1/event/fire/e", b"payload")
    service = {"Name": "web", "Port": 80, "Tags": ["t"], "Address": "127.0.0.9"}
    agent.put("/v1/agent/service/register", service | {"Check": {"TTL": "1h"}})
    agent.eventually("/v1/health/checks/web", bool)
    agent.eventually("/v1/health/service/consul", bool)
    url = f"http://127.0.0.1:{agent.ports['http']}/v1/catalog/datacenters"
    lookups = [
        *("tree('a')", "kv('b')", "key('c@dc1')", "key('no', 1)", "services()"),
        *(
            "service('web|any')",
            "service('t.web')",
            "service('a')",
            "nodes()",
            "node()",
        ),
        *("service('b', filter='Service.Port != 0')", "checks('web')", "event('e')"),
        *("datacenters(true)", "config_entries('service-defaults')"),
        f"http_json('{url}')",
    ]
    text = "".join(f"{{{{ {lookup} }}}}\n" for lookup in lookups)
    (tmp_path / "t.j2").write_text(text + "{{ ca_leaf('web').Service }}")
    once("-record=data.json", "-template=t.j2:live:touch ran")
    assert not {"live", "ran"} & {path.name for path in tmp_path.iterdir()}
    once("-once", "-template=t.j2:live")
    agent.stop()
    once("-data=data.json", "-template=t.j2:replayed")
    assert (tmp_path / "replayed").read_text() == (tmp_path / "live").read_text()
    recorded = tmp_path / "data.json"
    assert recorded.stat().st_mode & 0o777 == 0o600
    assert "PRIVATE KEY" not in recorded.read_text()
    responses = json.loads(recorded.read_text())["responses"]
    assert not [name for name in responses if "service/web" in name or "/kv/a" in name]
