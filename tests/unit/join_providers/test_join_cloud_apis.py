"""The join providers that call an HTTP API, against stand-ins on loopback."""

import asyncio
import json
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace
from urllib.parse import parse_qsl

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from pyconsul.agent.join_providers import DiscoverError, azure, discover, gce, rest
from pyconsul.agent.main import validated_config
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.types.errors import StartError
from pyconsul_support.secrecy import redact_join_entry

INSTANCES = "/compute/v1/projects/shop/aggregated/instances"
INTERFACES = "/subscriptions/sub/providers/Microsoft.Network/networkInterfaces"
TOKEN = {"access_token": "t0ken"}


@pytest.fixture(autouse=True)
def cloud(monkeypatch, tmp_path):
    """A server that replaces every default endpoint, including the metadata service."""
    responses, requests = {}, []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            path, _, query = self.path.partition("?")
            form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            values = dict(parse_qsl(form or query))
            requests.append(
                SimpleNamespace(values=values, headers=self.headers, body=form)
            )
            body = responses[path].pop(0)
            status, body = body if isinstance(body, tuple) else (200, body)
            self.send_response(status)
            self.send_header("X-Subject-Token", "subject")
            self.end_headers()
            self.wfile.write(
                body if isinstance(body, bytes) else json.dumps(body).encode()
            )

        do_POST = do_DELETE = do_GET

        def log_message(self, *_):
            pass

    for name in list(os.environ):
        if name.startswith(("ARM_", "AZURE_", "GOOGLE_", "KUBE", "OS_", "VSPHERE_")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("no_proxy", "*")
    # The stand-in has no TLS, and loading the system's CAs is slow.
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        for module in (gce, azure):
            monkeypatch.setattr(module, "ENDPOINT", url)
            monkeypatch.setattr(module, "METADATA", url)
        monkeypatch.setattr(azure, "LOGIN_ENDPOINT", url)
        thread = threading.Thread(target=server.serve_forever, args=(0.001,))
        thread.start()
        yield SimpleNamespace(url=url, responses=responses, requests=requests)
        server.shutdown()
        thread.join()


def found(entry):
    return asyncio.run(discover(entry))


def error_of(entry):
    with pytest.raises(DiscoverError) as caught:
        found(entry)
    return str(caught.value)


def instance(address, tag="consul", status="RUNNING", **labels):
    return {
        "status": status,
        "tags": {"items": [tag]},
        "labels": labels,
        "networkInterfaces": [{"networkIP": address}, {"networkIP": "127.9.9.9"}],
    }


def interface(address, tags=None):
    configuration = {"properties": {"privateIPAddress": address}}
    return {"tags": tags, "properties": {"ipConfigurations": [configuration]}}


def test_gce_signs_in_with_a_key_and_selects_by_tag_and_zone(cloud, tmp_path):
    key = rsa.generate_private_key(65537, 2048)
    pem = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    account = {
        "type": "service_account",
        "project_id": "shop",
        "client_email": "consul@shop.test",
        "private_key": pem.decode(),
        "token_uri": f"{cloud.url}/token",
    }
    (file := tmp_path / "key.json").write_text(json.dumps(account))
    first = [
        instance("127.0.1.1"),
        instance("127.0.1.2", tag="web"),
        instance("127.0.1.3", status="TERMINATED"),
    ]
    second = {
        "zones/eu-b": {"instances": [instance("127.0.1.4")]},
        "zones/eu-c": {"warning": {"code": "NO_RESULTS_ON_PAGE"}},
        "zones/not-eu-a": {"instances": [instance("127.0.1.5")]},
    }
    cloud.responses["/token"] = [TOKEN]
    cloud.responses[INSTANCES] = [
        {"items": {"zones/eu-a": {"instances": first}}, "nextPageToken": "2"},
        {"items": second},
    ]
    entry = f"provider=gce tag_value=consul zone_pattern=eu-.* credentials_file={file}"
    assert found(entry) == ["127.0.1.1", "127.0.1.4"]
    login, _, last = cloud.requests
    claims = jwt.decode(
        login.values["assertion"],
        key.public_key(),
        ["RS256"],
        audience=account["token_uri"],
    )
    assert claims["iss"] == "consul@shop.test"
    assert last.values["pageToken"] == "2"
    assert last.headers["Authorization"] == "Bearer t0ken"


def test_gce_uses_the_metadata_service_only_if_it_is_enabled(cloud):
    entry = "provider=gce label_key=role label_value=server"
    assert "metadata=true" in error_of(entry)
    assert cloud.requests == []
    base = "/computeMetadata/v1"
    cloud.responses[f"{base}/instance/service-accounts/default/token"] = [TOKEN]
    cloud.responses[f"{base}/project/project-id"] = [b"shop"]
    instances = [instance("127.0.1.1", role="server"), instance("127.0.1.2", role="x")]
    cloud.responses[INSTANCES] = [{"items": {"zones/a": {"instances": instances}}}]
    assert found(f"{entry} metadata=true") == ["127.0.1.1"]
    assert cloud.requests[0].headers["Metadata-Flavor"] == "Google"


def test_azure_signs_in_with_a_secret_and_selects_by_tag(cloud, monkeypatch):
    monkeypatch.setenv("ARM_CLIENT_SECRET", "s3cret")
    cloud.responses["/ten/oauth2/v2.0/token"] = [TOKEN]
    cloud.responses[INTERFACES] = [
        {
            "value": [
                interface("127.0.1.1", {"role": "consul"}),
                interface("127.0.1.2"),
            ],
            "nextLink": f"{cloud.url}/next?skip=2",
        }
    ]
    cloud.responses["/next"] = [{"value": [interface("127.0.1.3", {"role": "consul"})]}]
    assert found(
        "provider=azure tag_name=role tag_value=consul subscription_id=sub "
        "tenant_id=ten client_id=app"
    ) == ["127.0.1.1", "127.0.1.3"]
    login, _, last = cloud.requests
    assert login.values["client_secret"] == "s3cret"
    assert login.values["scope"] == f"{cloud.url}/.default"
    assert last.values == {"skip": "2"}
    assert last.headers["Authorization"] == "Bearer t0ken"


def test_azure_uses_a_managed_identity_only_if_it_is_enabled(cloud):
    entry = "provider=azure resource_group=g vm_scale_set=s subscription_id=sub"
    assert "metadata=true" in error_of(entry)
    assert cloud.requests == []
    cloud.responses["/metadata/identity/oauth2/token"] = [TOKEN]
    cloud.responses[
        "/subscriptions/sub/resourceGroups/g/providers/Microsoft.Compute"
        "/virtualMachineScaleSets/s/networkInterfaces"
    ] = [{"value": [interface("127.0.1.1")]}]
    assert found(f"{entry} metadata=true") == ["127.0.1.1"]
    assert cloud.requests[0].headers["Metadata"] == "true"


def test_azure_failures_have_a_reason(cloud, monkeypatch):
    entry = "provider=azure tag_name=a tag_value=b subscription_id=sub metadata=true"
    cloud.responses["/metadata/identity/oauth2/token"] = [TOKEN] * 4
    other_host = cloud.url.replace("127.0.0.1", "localhost")
    cloud.responses[INTERFACES] = [
        (403, {"error": {"code": "Denied", "message": "no\naccess"}}),
        b"<html>",
        {"value": [], "nextLink": f"{other_host}/next"},
        b" " * 101,
    ]
    assert error_of(entry).endswith("returned status 403: no access")
    assert "unexpected response" in error_of(entry)
    assert "another host" in error_of(entry)
    monkeypatch.setattr(rest, "RESPONSE_BYTES_MAX", 100)
    assert "more than 100 bytes" in error_of(entry)


def test_kubernetes_runs_a_credential_plugin_and_follows_pages(cloud, tmp_path):
    output = json.dumps({"status": {"token": "t0ken"}})
    plugin = {
        "apiVersion": "client.authentication.k8s.io/v1",
        "command": "printenv",
        "args": ["OUTPUT"],
        "env": [{"name": "OUTPUT", "value": output}],
    }
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u"}}],
        "clusters": [{"name": "k", "cluster": {"server": cloud.url}}],
        "users": [{"name": "u", "user": {"exec": plugin}}],
    }
    (tmp_path / ".kube").mkdir()
    (tmp_path / ".kube" / "config").write_text(json.dumps(config))
    pod = {"metadata": {}, "spec": {}, "status": {"phase": "Running", "podIP": "::1"}}
    cloud.responses["/api/v1/namespaces/default/pods"] = [
        {"metadata": {"continue": "2"}, "items": []},
        {"metadata": {}, "items": [pod]},
    ]
    assert found("provider=k8s") == ["::1"]
    assert cloud.requests[1].values["continue"] == "2"
    assert cloud.requests[1].headers["Authorization"] == "Bearer t0ken"


def test_errors_do_not_quote_a_kubeconfig_file(tmp_path):
    (file := tmp_path / "config").write_text('users: [{token: "s3cret]')
    assert error_of(f"provider=k8s kubeconfig={file}") == (
        f"discover-k8s: {file} is not a kubeconfig file: invalid YAML"
    )


@pytest.mark.parametrize(
    ("entry", "text"),
    [
        ("provider=gce", "tag_value or label_key is missing"),
        ("provider=gce label_key=a", "set both label_key and label_value"),
        ("provider=gce tag_value=a zone_pattern=[", "zone_pattern: "),
        ("provider=gce tag_value=a metadata=yes", "true, false or a URL"),
        ("provider=gce tag_value=a credentials_file=/no/file", "no such file"),
        ("provider=azure tag_name=a vm_scale_set=b", "set either"),
        ("provider=azure tag_name=a tag_value=b", "subscription_id is missing"),
        ("provider=k8s", "set kubeconfig=PATH"),
        ("provider=k8s host_network=maybe", "must be true or false"),
    ],
)
def test_invalid_settings_are_named(entry, text):
    assert text in error_of(entry)


def droplet(address, region="nyc3"):
    public = {"ip_address": "127.0.9.9", "type": "public"}
    v4 = [public, {"ip_address": address, "type": "private"}]
    return {"region": {"slug": region}, "networks": {"v4": v4}}


def guest(address, tag="consul"):
    return {
        "primaryBackendIpAddress": address,
        "datacenter": {"name": "dal06"},
        "tagReferences": [{"tag": {"name": tag}}],
    }


def nova_server(address, role="consul"):
    floating = {"addr": "127.0.9.9", "OS-EXT-IPS:type": "floating"}
    networks = {"net": [floating, {"addr": address, "OS-EXT-IPS:type": "fixed"}]}
    return {"id": address, "metadata": {"role": role}, "addresses": networks}


def keystone(url):
    endpoints = [
        {"interface": "public", "region": "other", "url": f"{url}/wrong"},
        {"interface": "internal", "region": "one", "url": f"{url}/wrong"},
        {"interface": "public", "region": "one", "url": f"{url}/nova/"},
    ]
    return 201, {"token": {"catalog": [{"type": "compute", "endpoints": endpoints}]}}


def cases(url):
    """Each provider finds 127.0.0.2 and 127.0.0.3, on two pages of two items."""
    a, b, other = "127.0.0.2", "127.0.0.3", "127.0.0.4"
    tagged = {"tags": ["consul"], "region": "us-east"}
    guests = [
        [{"ip": {"ip_addresses": [{"ip_address": ip} for ip in ("fe80::1", a, b)]}}, {}]
    ]
    machines = [{"type": "VirtualMachine", "id": name} for name in ("off", "on")]
    return {
        "digitalocean": (
            "tag_name=consul region=nyc3 api_token=s3cret",
            {
                "/v2/droplets": [
                    {
                        "droplets": [
                            droplet(a),
                            droplet(other, "ams3"),
                            {"region": None},
                        ]
                    },
                    {"droplets": [droplet(b)]},
                ]
            },
            (1, {"page": "2", "tag_name": "consul"}, "Authorization", "Bearer s3cret"),
        ),
        "linode": (
            "tag_name=consul region=us-east api_token=s3cret",
            {
                "/v4/linode/instances": [
                    {"data": [{"id": 1, **tagged}, {"id": 9}], "pages": 2},
                    {"data": [{"id": 2, **tagged}, {"id": 3, **tagged}], "pages": 2},
                ],
                "/v4/linode/instances/1/ips": [{"ipv4": {"private": [{"address": a}]}}],
                "/v4/linode/instances/2/ips": [{"ipv4": {"private": [{"address": b}]}}],
                "/v4/linode/instances/3/ips": [{"ipv4": {"private": []}}],
            },
            (2, {"page": "2"}, "Authorization", "Bearer s3cret"),
        ),
        "scaleway": (
            "tag_name=consul region=par1 organization=o token=s3cret",
            {
                "/instance/v1/zones/fr-par-1/servers": [
                    {"servers": [{"private_ip": a, **tagged}, {"private_ip": other}]},
                    {"servers": [{"private_ip": b, **tagged}]},
                ]
            },
            (1, {"page": "2", "organization": "o"}, "X-Auth-Token", "s3cret"),
        ),
        "softlayer": (
            "tag_value=consul datacenter=dal06 username=u api_key=s3cret",
            {
                "/rest/v3.1/SoftLayer_Account/getVirtualGuests.json": [
                    [guest(a), guest(other, "web")],
                    [guest(b)],
                ]
            },
            (1, {"resultLimit": "2,2"}, "Authorization", "Basic dTpzM2NyZXQ="),
        ),
        "os": (
            f"tag_key=role tag_value=consul auth_url={url}/v3 project_id=p region=one "
            "user_name=u password=s3cret",
            {
                "/v3/auth/tokens": [keystone(url)],
                "/nova/servers/detail": [
                    {"servers": [nova_server(a), nova_server(other, "web")]},
                    {"servers": [nova_server(b)]},
                ],
            },
            (2, {"marker": other, "status": "ACTIVE"}, "X-Auth-Token", "subject"),
        ),
        "vsphere": (
            "category_name=role tag_name=consul host=127.0.0.1 user=u password=s3cret",
            {
                "/api/session": [(201, "id"), (204, b"")],
                "/api/cis/tagging/category": [["c:0", "c:1"]],
                "/api/cis/tagging/category/c:0": [{"name": "team"}],
                "/api/cis/tagging/category/c:1": [{"name": "role"}],
                "/api/cis/tagging/tag": [["t:1"]],
                "/api/cis/tagging/tag/t:1": [{"name": "consul"}],
                "/api/cis/tagging/tag-association/t:1": [machines],
                "/api/vcenter/vm/off/guest/networking/interfaces": [(503, {})],
                "/api/vcenter/vm/on/guest/networking/interfaces": guests,
            },
            (-1, {}, "vmware-api-session-id", "id"),
        ),
    }


def prepare(cloud, provider):
    settings, responses, expected = cases(cloud.url)[provider]
    cloud.responses.update(responses)
    endpoint = "" if provider == "os" else f" endpoint={cloud.url}"
    return f"provider={provider} {settings}{endpoint}", expected


@pytest.mark.parametrize("provider", cases(""))
def test_a_provider_reads_every_page_and_filters(cloud, monkeypatch, provider):
    monkeypatch.setattr(rest, "PAGE_SIZE", 2)
    entry, (at, values, header, credential) = prepare(cloud, provider)
    assert found(entry) == ["127.0.0.2", "127.0.0.3"]
    assert not any(cloud.responses.values())
    assert values.items() <= cloud.requests[at].values.items()
    assert cloud.requests[at].headers[header] == credential
    assert "s3cret" not in redact_join_entry(entry)


@pytest.mark.parametrize("provider", cases(""))
@pytest.mark.parametrize(
    ("response", "text"), [((401, {}), "status 401"), ({}, "unexpected response")]
)
def test_a_failure_is_not_an_empty_result(cloud, provider, response, text):
    entry, _ = prepare(cloud, provider)
    next(iter(cloud.responses.values()))[0] = response
    error = error_of(entry)
    assert (text in error, "s3cret" in error) == (True, False)


def test_a_token_comes_from_the_environment(cloud, monkeypatch):
    entry = f"provider=digitalocean tag_name=a endpoint={cloud.url}"
    monkeypatch.delenv("DIGITALOCEAN_TOKEN", raising=False)
    assert error_of(entry) == "discover-digitalocean: api_token is missing"
    monkeypatch.setenv("DIGITALOCEAN_TOKEN", "t")
    cloud.responses["/v2/droplets"] = [{"droplets": []}]
    assert found(entry) == []
    assert cloud.requests[0].headers["Authorization"] == "Bearer t"


@pytest.mark.parametrize(
    ("settings", "domain", "project"),
    [
        ("", {"name": "sales"}, {"id": "other"}),
        (
            "project_name=p domain_id=d",
            {"id": "d"},
            {"name": "p", "domain": {"id": "d"}},
        ),
        (
            "project_name=p project_domain_name=e",
            {"name": "sales"},
            {"name": "p", "domain": {"name": "e"}},
        ),
    ],
)
def test_openstack_prefers_the_entry(cloud, monkeypatch, settings, domain, project):
    monkeypatch.setenv("OS_DOMAIN_NAME", "sales")
    monkeypatch.setenv("OS_PROJECT_ID", "other")
    found(prepare(cloud, "os")[0].replace("project_id=p", settings))
    login = json.loads(cloud.requests[0].body)["auth"]
    assert login["identity"]["password"]["user"]["domain"] == domain
    assert login["scope"]["project"] == project


def test_scaleway_reads_the_address_in_a_private_network(cloud):
    entry, _ = prepare(cloud, "scaleway")
    server = {"tags": ["consul"], "private_ip": None, "private_nics": [{"id": "nic"}]}
    ips = [{"address": "::1/64", "is_ipv6": True}, {"address": "127.0.0.2/22"}]
    cloud.responses["/instance/v1/zones/fr-par-1/servers"] = [{"servers": [server]}]
    cloud.responses["/ipam/v1/regions/fr-par/ips"] = [{"ips": ips}]
    assert found(entry) == ["127.0.0.2"]
    assert cloud.requests[1].values["resource_id"] == "nic"


def validate(entry):
    validated_config(parse_flags(["-dev", f"-retry-join={entry}"], AGENT_FLAGS))


@pytest.mark.parametrize("provider", cases(""))
def test_validate_checks_settings_and_sends_nothing(cloud, provider):
    entry = prepare(cloud, provider)[0].replace("s3cret", "")  # A variable can have it.
    validate(entry)
    with pytest.raises(StartError, match=r"retry_join: .*unknown settings.*colour"):
        validate(f"{entry} colour=red")
    assert not cloud.requests


@pytest.mark.parametrize(
    ("entry", "text"),
    [
        ("provider=aws tag_key=a", "tag_value is missing"),
        ("provider=azure tag_name=a", "set either"),
        ("provider=gce tag_value=a zone_pattern=(", "zone_pattern"),
        ("provider=k8s timeout=soon", "timeout"),
        ("provider=linode address_type=x", "address_type"),
        ("provider=scaleway region=par1", "tag_name is missing"),
        ("provider=exec", "command is missing"),
        ("provder=aws tag_key=a", "needs provider=NAME"),
        ("127.0.0.1,127.0.0.2", "not one address"),
        ("http://127.0.0.1:8500", "not one address"),
        ("127.0.0.1:83010", "not one address"),
    ],
)
def test_validate_rejects_an_entry_that_cannot_work(entry, text):
    with pytest.raises(StartError, match=text):
        validate(entry)
