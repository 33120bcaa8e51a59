"""An incomplete or malformed listing is an error in every object store."""

import pytest
from object_stores import AZURE_ACCOUNT, AZURE_KEY, Recorder

from pyconsul.backup.config import AzureSettings, GoogleSettings, S3Settings
from pyconsul.backup.errors import BackupError
from pyconsul.backup.object_storage import Bucket

OBJECT = (
    "<Contents><Key>consul-1.snap</Key><Size>1</Size>"
    "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
)
TRUNCATED = f"{OBJECT}<IsTruncated>true</IsTruncated>"


def listing(inner):
    namespace = "http://s3.amazonaws.com/doc/2006-03-01/"
    return f'<ListBucketResult xmlns="{namespace}">{inner}</ListBucketResult>'


def names(kind, gcs, body):
    with Recorder(200, body) as store:
        if kind == "s3":
            keys = {"access_key_id": "a", "secret_access_key": "s", "s3_region": "r"}
            place = {"s3_bucket": "b", "s3_endpoint": store.url, "s3_key_prefix": ""}
            settings = S3Settings(keys | place)
        elif kind == "gcs":
            settings = GoogleSettings(gcs.settings | {"endpoint": store.url})
        else:
            keys = {"account_name": AZURE_ACCOUNT, "account_key": AZURE_KEY}
            place = {"container_name": "b", "endpoint": store.url}
            settings = AzureSettings(keys | place)
        return Bucket(settings, instance_metadata=False).names()


@pytest.mark.parametrize("kind", ["s3", "gcs", "azure"])
def test_a_bad_listing_is_an_error(kind, gcs):
    for body in (
        "",
        "<Error><Code>InternalError</Code></Error>",
        "<html><body>Sign in</body></html>",
        listing(OBJECT)[:-5],
        listing(TRUNCATED),
        listing(f"{TRUNCATED}<NextContinuationToken>same</NextContinuationToken>"),
        listing("<Contents><Size>1</Size></Contents>"),
    ):
        with pytest.raises(BackupError, match="cannot list the archives"):
            names(kind, gcs, body)


@pytest.mark.parametrize("kind", ["s3", "gcs"])
def test_a_complete_listing_needs_no_optional_field(kind, gcs):
    assert names(kind, gcs, listing("")) == []
    assert names(kind, gcs, listing(OBJECT)) == ["consul-1.snap"]


@pytest.mark.parametrize("control", ["&#x1;", "&#x1B;", "&#27;", "\x1b"])
def test_an_unrelated_key_can_contain_a_control_character(gcs, control):
    other = OBJECT.replace("consul-1.snap", f"notes{control}")
    directory = f"<CommonPrefixes><Prefix>{control}/</Prefix></CommonPrefixes>"
    found = names("s3", gcs, listing(OBJECT + other + directory))
    assert found == ["consul-1.snap", "notes\ufffd"]
