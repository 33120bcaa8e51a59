"""Single backups to each kind of storage, and reading them again."""

import base64
import gzip
import io
import json
import os
import re
import ssl
import subprocess
import sys
from datetime import timedelta

import boto3
import obstore
import pytest
from foreign import needs
from object_stores import AZURE_ACCOUNT, AZURE_KEY, Gcs, Recorder, azurite, moto
from typed_docs import blocks

from pyconsul.backup.clouds import listing_endpoint, open_store
from pyconsul.backup.config import S3Settings
from pyconsul.backup.object_storage import PART_BYTES, Bucket
from pyconsul.testing import run_agent

ONCE = "snapshot", "agent", "-interval=0"
OLD = [f"consul-{10**18 + number}.snap" for number in (8, 9, 10, 11, 12)]


@pytest.fixture(scope="module")
def consul():
    with run_agent() as agent:
        agent.request("PUT", "/v1/kv/secret", b"plain-secret")
        yield agent


@pytest.fixture(autouse=True)
def _address(consul, metadata, monkeypatch):
    monkeypatch.setenv("CONSUL_HTTP_ADDR", consul.address)


@pytest.fixture(scope="module")
def s3_url(tmp_path_factory):
    with moto(tmp_path_factory.mktemp("moto")) as url:
        yield url


@pytest.fixture
def s3(s3_url):
    keys = {"aws_access_key_id": "id", "aws_secret_access_key": "secret"}
    session = boto3.session.Session(region_name="us-east-1", **keys)
    client = session.client("s3", endpoint_url=s3_url)
    yield client
    client.close()


def keys_of(s3, bucket):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket)
    return {one["Key"] for page in pages for one in page.get("Contents", ())}


def of_earlier_release(names):
    """Return the files of a destination in which release 0.2 stored these."""
    return dict.fromkeys(names, gzip.compress(b"old", mtime=0))


def s3_flags(store):
    return (
        *("-aws-s3-bucket=backups", f"-aws-s3-endpoint={store.url}"),
        *("-aws-s3-region=auto", "-aws-s3-force-path-style"),
        *("-aws-access-key-id=hmac-id", "-aws-secret-access-key=secret"),
    )


def s3_settings(**settings):
    keys = {"access_key_id": "hmac-id", "secret_access_key": "secret"}
    return S3Settings({"s3_bucket": "backups"} | keys | settings)


def saved_name(output):
    return f"consul-{re.search(r'Saved snapshot ([0-9]+)', output)[1]}.snap"


def test_the_documented_single_backup(tmp_path, monkeypatch):
    ((_, text),) = blocks("docs/how-to/operate/automated-backups.md", "Take one backup")
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    done = subprocess.run(
        ["sh", "-ec", text], cwd=tmp_path, capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 0, done.stderr
    assert " KVS " in done.stdout


def test_retention_follows_pages_and_spares_other_files(
    cli, config, gcs, s3, s3_url, tmp_path, metadata
):
    others = {"notes.txt", "consul-1.snap.bak", "consul-2.snap", "dc2/consul-1.snap"}
    s3.create_bucket(Bucket="paged")
    (tmp_path / "local" / "dc2").mkdir(parents=True)
    for name, data in (of_earlier_release(OLD) | dict.fromkeys(others, b"old")).items():
        s3.put_object(Bucket="paged", Key=f"consul-snapshot/{name}", Body=data)
        gcs.objects[name] = data
        (tmp_path / "local" / name).write_bytes(data)
    aws = {
        "s3_bucket": "paged",
        "s3_region": "us-east-1",
        "s3_endpoint": s3_url,
        "access_key_id": "id",
        "secret_access_key": "secret",
        "s3_server_side_encryption": True,
    }
    flag = config(
        backup_destinations={
            "local_storage": [{"path": "local"}],
            "aws_storage": [aws],
            "google_storage": [gcs.settings],
        }
    )
    name = saved_name(cli(*ONCE, flag, "-retain=3"))

    expected = {*others, *OLD[-2:], name}
    assert keys_of(s3, "paged") == {f"consul-snapshot/{one}" for one in expected}
    assert set(gcs.objects) == expected
    local = tmp_path / "local"
    files = {str(one.relative_to(local)) for one in local.rglob("*") if one.is_file()}
    assert files == expected
    assert (local / name).stat().st_mode & 0o777 == 0o600
    head = s3.head_object(Bucket="paged", Key=f"consul-snapshot/{name}")
    assert head["ServerSideEncryption"] == "AES256"
    for url in ("s3://paged/consul-snapshot", "gs://backups", "local"):
        output = cli("snapshot", "inspect", flag, "-latest", url)
        assert re.search(rf"{url}/{name} \(taken at .*s ago\)", output)
        assert " KVS " in output
    assert metadata.requests == []


def test_s3_with_a_profile_a_role_kms_and_a_static_name(
    cli, s3, s3_url, tmp_path, monkeypatch
):
    s3.create_bucket(Bucket="static")
    s3.put_object(Bucket="static", Key="dc1/consul-1.snap", Body=b"old")
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws" / "credentials").write_text(
        "[default]\naws_access_key_id=id\naws_secret_access_key=secret\n"
    )
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3_url)
    monkeypatch.setenv("AWS_REGION", "us-east-1")
    (tmp_path / "oidc").write_text("an-oidc-token")
    flags = (
        *("-aws-s3-bucket=static", "-aws-s3-key-prefix=dc1/", "-retain=1"),
        *("-aws-s3-static-snapshot-name=now.snap", f"-aws-sts-endpoint={s3_url}"),
        *("-aws-s3-enable-kms", "-aws-s3-kms-key=my-key"),
        "-aws-role-arn=arn:aws:iam::123456789012:role/backup",
    )
    cli(*ONCE, *flags)
    cli(*ONCE, *flags, "-aws-web-identity-token-file=oidc")
    assert keys_of(s3, "static") == {"dc1/consul-1.snap", "dc1/now.snap"}
    head = s3.head_object(Bucket="static", Key="dc1/now.snap")
    assert (head["ServerSideEncryption"], head["SSEKMSKeyId"]) == ("aws:kms", "my-key")
    assert " KVS " in cli("snapshot", "inspect", "s3://static/dc1/now.snap")
    output = cli(*ONCE, "-aws-s3-bucket=missing", status=1)
    assert re.search("NoSuchBucket.*check s3_bucket", output)


@needs("azurite-blob")
def test_azure(cli, config, tmp_path, monkeypatch):
    with azurite(tmp_path, "consul") as url:
        good = {
            "account_name": AZURE_ACCOUNT,
            "account_key": AZURE_KEY,
            "container_name": "consul",
            "endpoint": url,
        }
        first = saved_name(cli(*ONCE, config(azure_blob_storage=good)))
        wrong_key = base64.b64encode(b"wrong").decode()
        listed = [good, good | {"container_name": "nope"}]
        listed.append(good | {"account_key": wrong_key})
        flag = config(backup_destinations={"azure_blob_storage": listed})
        output = cli(*ONCE, flag, "-retain=1", status=1)
        assert re.search(r"azure_blob_storage\[1\].*check container_name", output)
        assert re.search(r"azure_blob_storage\[2\].*check account_key", output)

        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT", AZURE_ACCOUNT)
        monkeypatch.setenv("AZURE_STORAGE_KEY", AZURE_KEY)
        monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", url)
        latest = cli("snapshot", "inspect", "-latest", "az://consul")
        assert saved_name(output) in latest
        gone = cli("snapshot", "inspect", f"az://consul/{first}", status=1)
        assert "BlobNotFound" in gone


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("deny-upload", "403 Forbidden: AccessDenied; check credentials_file"),
        ("corrupt", "differs from the snapshot"),
        ("cut", "cannot download"),
    ],
)
def test_a_failing_destination_keeps_its_archives_and_the_others_continue(
    cli, config, gcs, tmp_path, fault, message
):
    gcs.objects, gcs.fault = of_earlier_release(OLD), fault
    for name, data in of_earlier_release(OLD[:1]).items():
        (tmp_path / name).write_bytes(data)
    local = [{"path": "unmounted"}, {"path": "."}]
    flag = config(
        backup_destinations={"local_storage": local, "google_storage": [gcs.settings]}
    )
    output = cli(*ONCE, flag, "-retain=1", status=1)
    assert re.search(rf"google_storage\[0\] \(gs://backups\): .*{message}", output)
    assert re.search(r"local_storage\[0\] .* path .*unmounted: no such file", output)
    assert gcs.objects == of_earlier_release(OLD)
    assert [one.name for one in tmp_path.glob("*.snap")] == [saved_name(output)]


def test_a_damaged_upload_does_not_overwrite_the_static_object(cli, gcs):
    gcs.objects, gcs.fault = {"now.snap": b"good"}, "corrupt"
    flags = *s3_flags(gcs), "-aws-s3-static-snapshot-name=now.snap"
    assert "differs from the snapshot" in cli(*ONCE, *flags, status=1)
    assert gcs.objects == {"now.snap": b"good"}


@pytest.mark.parametrize("fault", ["object-lock", ""])
def test_only_a_bucket_with_object_lock_gets_checksums(cli, gcs, fault):
    gcs.fault = fault
    name = saved_name(cli(*ONCE, *s3_flags(gcs)))
    assert set(gcs.objects) == {f"consul-snapshot/{name}"}
    settings = s3_settings(s3_endpoint=gcs.url, s3_region="auto")
    large = os.urandom(PART_BYTES + 1)
    Bucket(settings, instance_metadata=True).put("large", io.BytesIO(large))
    assert gcs.objects["consul-snapshot/large"] == large


@pytest.mark.parametrize(
    ("region", "domain"),
    [("cn-north-1", "amazonaws.com.cn"), ("us-gov-west-1", "amazonaws.com")],
)
def test_the_default_s3_endpoint_is_in_the_regions_partition(region, domain):
    settings = s3_settings(s3_region=region)
    store = open_store(settings, instance_metadata=True)
    url = f"https://backups.s3.{region}.{domain}/"
    assert listing_endpoint(settings, store).url == url
    # Signing sends no request.
    assert obstore.sign(store, "GET", "name", timedelta(minutes=1)).startswith(url)


def test_a_failed_deletion_is_reported_and_the_backup_is_kept(cli, config, gcs):
    gcs.objects, gcs.fault = of_earlier_release(OLD[:1]), "deny-delete"
    output = cli(*ONCE, config(google_storage=gcs.settings), "-retain=1", status=1)
    assert "snapshot.retain is not applied" in output
    assert set(gcs.objects) == {OLD[0], saved_name(output)}


@pytest.mark.parametrize("scheme", ["s3", "gs"])
def test_a_key_with_an_empty_segment_is_ignored(cli, config, gcs, scheme):
    foreign = {"dc1//notes.txt": b"x"}
    gcs.objects = foreign | {
        f"dc1/{k}": v for k, v in of_earlier_release(OLD[:3]).items()
    }
    aws = {"s3_bucket": "backups", "s3_endpoint": gcs.url, "s3_key_prefix": "dc1"}
    aws |= {"s3_region": "auto", "access_key_id": "hmac-id", "secret_access_key": "s"}
    google = gcs.settings | {"prefix": "dc1"}
    flag = config(
        **{"aws_storage": aws} if scheme == "s3" else {"google_storage": google}
    )
    name = saved_name(cli(*ONCE, flag, "-retain=1"))
    assert set(gcs.objects) == {*foreign, f"dc1/{name}"}
    assert name in cli(
        "snapshot", "inspect", flag, "-latest", f"{scheme}://backups/dc1"
    )


def test_a_private_ca_and_an_address_range_in_no_proxy(cli, tmp_path, monkeypatch):
    pair = "dc1-server-consul-0.pem", "dc1-server-consul-0-key.pem"
    cli("tls", "ca", "create")
    cli("tls", "cert", "create", "-server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*(tmp_path / name for name in pair))
    store = Gcs(tmp_path)
    store.socket = context.wrap_socket(store.socket, server_side=True)
    store.url = f"https://{store.address}"
    store.objects["consul-snapshot//listed-by-boto3"] = b""
    with store, Recorder() as proxy:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url)
        monkeypatch.setenv("NO_PROXY", "fd00::/8,127.0.0.0/8")
        monkeypatch.setenv("AWS_CA_BUNDLE", "missing.pem")
        output = cli(*ONCE, *s3_flags(store), status=1)
        assert "AWS_CA_BUNDLE or ca_bundle: missing.pem: no such file" in output
        monkeypatch.setenv("AWS_CA_BUNDLE", "consul-agent-ca.pem")
        name = saved_name(cli(*ONCE, *s3_flags(store)))
    assert f"consul-snapshot/{name}" in store.objects


def test_a_readable_key_file_is_reported(cli, tmp_path):
    cli("keygen", "-out=key")
    assert "world-readable" not in cli(*ONCE, "-encryption-key-file=key")
    (tmp_path / "key").chmod(0o644)
    assert "run: chmod o= key" in cli(*ONCE, "-encryption-key-file=key")


def test_a_readable_configuration_with_a_secret_is_reported(cli, tmp_path):
    (tmp_path / "token").write_text("secret")
    (tmp_path / "token").chmod(0o644)
    for block, mode, reported in (
        ({"token": "secret"}, 0o644, ["backup.json"]),
        ({"token": "secret"}, 0o640, []),
        ({"token": ""}, 0o644, []),
        ({"token": {"from_file": "token"}}, 0o644, ["token"]),
    ):
        (tmp_path / "backup.json").write_text(json.dumps({"snapshot_agent": block}))
        (tmp_path / "backup.json").chmod(mode)
        output = cli(*ONCE, "-config-file=backup.json")
        assert re.findall(r"chmod o= (\S+)", output) == reported


def test_a_large_encrypted_archive(cli, config, gcs, tmp_path):
    for name in ("key", "other"):
        (tmp_path / name).write_text(cli("keygen"))
    flag = config(google_storage=gcs.settings)
    with run_agent() as agent:
        for number in range(18):
            agent.request("PUT", f"/v1/kv/big/{number}", os.urandom(500_000))
        cli(*ONCE, flag, "-encryption-key-file=key", f"-http-addr={agent.address}")
    ((name, data),) = gcs.objects.items()
    assert len(gcs.parts[name]) == 2
    assert name.endswith(".snap.enc")
    (tmp_path / name).write_bytes(data)

    inspect = "snapshot", "inspect", "-config-dir=.", flag
    output = cli(*inspect, "-encryption-key-file=key", f"gs://backups/{name}")
    assert re.search(r"KVS +18 ", output)
    assert "is encrypted; pass its key" in cli("snapshot", "inspect", name, status=1)
    output = cli("snapshot", "decode", "-encryption-key-file=other", name, status=1)
    assert "encrypted with a different key" in output


def test_instance_metadata_is_used_only_on_request(
    cli, config, metadata, monkeypatch, tmp_path
):
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws" / "config").write_text(
        "[profile role]\nrole_arn=arn:aws:iam::123456789012:role/backup\n"
        "credential_source=Ec2InstanceMetadata\n"
    )
    with Recorder() as store:
        monkeypatch.setenv("AWS_ENDPOINT_URL", store.url)
        azure = {"account_name": "a", "container_name": "c", "endpoint": store.url}
        flag = config(
            backup_destinations={
                "aws_storage": [{"s3_bucket": "b", "s3_region": "us-east-1"}],
                "azure_blob_storage": [azure],
                "google_storage": [{"bucket": "b", "endpoint": store.url}],
            }
        )
        with monkeypatch.context() as patch:
            patch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", metadata.url)
            assert cli(*ONCE, flag, status=1).count("with instance_metadata") == 3
            patch.setenv("AWS_PROFILE", "role")
            cli("snapshot", "inspect", flag, "s3://b/name", status=1)
        assert metadata.requests == store.requests == []

        # This shows that the stand-in would have seen each cloud's request.
        cli(*ONCE, flag, "-instance-metadata", status=1)
    seen = " ".join(metadata.requests)
    assert "/latest/" in seen
    assert "storage.azure.com" in seen
    assert "/computeMetadata/" in seen


def test_errors_do_not_quote_credentials(cli, config, monkeypatch):
    body = "<Error><Code>Bad</Code><Request>token:SESSION-SECRET</Request></Error>"
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", "sv=1&sig=SAS-SECRET")
    with Recorder() as closed:
        pass
    with Recorder(403, body) as store:
        listed = [
            {"account_name": "a", "container_name": "c", "endpoint": url}
            for url in (store.url, closed.url)
        ]
        flag = config(backup_destinations={"azure_blob_storage": listed})
        output = cli(*ONCE, flag, status=1)
    assert "SAS-SECRET" in store.requests[0]
    assert "SECRET" not in output
    assert re.search("refused.*check account_name and endpoint", output)
