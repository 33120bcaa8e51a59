"""Storage in S3, Azure Blob Storage and Google Cloud Storage, through obstore."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Generator, Iterator
from functools import partial
from itertools import takewhile
from typing import BinaryIO, NamedTuple

from obstore.exceptions import BaseError

from pyconsul.backup.clouds import listing_endpoint, open_store
from pyconsul.backup.config import (
    AzureSettings,
    CloudSettings,
    GoogleSettings,
    S3Settings,
)
from pyconsul.backup.errors import BackupError
from pyconsul.backup.listing import list_names
from pyconsul.backup.storage import ARCHIVE_PREFIX, CHUNK_BYTES

PART_BYTES = 8 << 20
"""The part size of multipart uploads. S3 allows 10,000 parts, which gives 78 GiB."""
_CONCURRENT_PARTS = 4
_MESSAGE_CHARS = 400
_INVALID_KEY = re.compile(r"(?i)invalid ?path|empty ?(path )?segment|bad ?segment")
_NEEDS_CHECKSUM = re.compile(r"(?i)HTTP 400 .*(content-?md5|checksum)")


class _Keys(NamedTuple):
    """The configuration keys that errors name for each kind of storage failure."""

    bucket: str
    credentials: str
    endpoint: str


_KEYS = {
    S3Settings: _Keys(
        "s3_bucket",
        "access_key_id, secret_access_key or role_arn",
        "s3_endpoint and s3_region",
    ),
    AzureSettings: _Keys(
        "container_name",
        "account_key or service_principal_secret",
        "account_name and endpoint",
    ),
    GoogleSettings: _Keys("bucket", "credentials_file", "endpoint"),
}


class Bucket:
    """The objects directly below one prefix of a bucket or container."""

    def __init__(self, settings: CloudSettings, *, instance_metadata: bool) -> None:
        self._settings = settings
        self._keys = _KEYS[type(settings)]
        self._open = partial(open_store, settings, instance_metadata=instance_metadata)
        with self._reporting("open the storage"):
            self._store = self._open()

    def put(self, name: str, file: BinaryIO) -> None:
        """Upload a file, with checksums only if the bucket asks for them.

        S3's Object Lock requires them, but some compatible stores reject them.
        """
        start = file.tell()
        with self._reporting(f"upload {name}"):
            try:
                self._put(name, file)
            except BaseError as error:
                is_s3 = isinstance(self._settings, S3Settings)
                if not (is_s3 and _NEEDS_CHECKSUM.search(_summarize(str(error)))):
                    raise
                self._store = self._open(s3_checksums=True)
                file.seek(start)
                self._put(name, file)

    def _put(self, name: str, file: BinaryIO) -> None:
        self._store.put(
            name, file, chunk_size=PART_BYTES, max_concurrency=_CONCURRENT_PARTS
        )

    def get(self, name: str, chunk_bytes: int = CHUNK_BYTES) -> Iterator[bytes]:
        """Yield the contents of an object."""
        with self._reporting(f"download {name}"):
            for chunk in self._store.get(name).stream(chunk_bytes):
                yield bytes(chunk)

    def names(self) -> list[str]:
        """Return the object names from all pages of the listing."""
        with self._reporting("list the archives"):
            if endpoint := listing_endpoint(self._settings, self._store):
                names = list_names(endpoint, str(self._store.prefix or ""))
                if names is not None:
                    return names
            # obstore reports the error, unless one of its own variables avoids it.
            try:
                # One overload refers to an optional package that has no types here.
                listing = self._store.list_with_delimiter()  # pyright: ignore[reportUnknownMemberType]
            except (BaseError, ValueError) as error:
                if not _INVALID_KEY.search(str(error)):
                    raise
                return self._archive_names()
            return [item["path"].rpartition("/")[2] for item in listing["objects"]]

    def _archive_names(self) -> list[str]:
        """List the archives of a prefix that also has a key which obstore rejects.

        One such key, for example ``dc1//notes``, fails a whole listing. obstore cannot
        list by a part of a name, but it can start after the keys that sort first.
        """
        pages = self._store.list(offset=ARCHIVE_PREFIX)  # pyright: ignore[reportUnknownMemberType]
        paths = (item["path"] for page in pages for item in page)
        return [*takewhile(lambda path: path.startswith(ARCHIVE_PREFIX), paths)]

    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""
        with (
            self._reporting(f"delete {name}"),
            contextlib.suppress(FileNotFoundError),
        ):
            self._store.delete(name)

    @contextlib.contextmanager
    def _reporting(self, action: str) -> Generator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            reason = _summarize(str(error))
            raise BackupError(
                f"cannot {action}: {reason}{self._advice(reason)}"
            ) from None

    def _advice(self, reason: str) -> str:
        if re.search(r"\b404 |NoSuchBucket|ContainerNotFound", reason):
            if "NoSuchKey" in reason or "BlobNotFound" in reason:
                return ""
            return f"; check {self._keys.bucket}"
        if re.search(r"(?i)\b40[13] |credential|token|access ?key", reason):
            return f"; check {self._keys.credentials}, and the permissions"
        return f"; check {self._keys.endpoint}"


def _summarize(text: str) -> str:
    """Shorten an obstore error to one line, without the parts that can hold secrets.

    A URL's query can be a shared access signature, and an error document can quote the
    request's session token.
    """
    text, _, details = text.partition("\n\nDebug source:")
    head, document, _ = re.sub(r"<(\?xml|Error>)", "\0", text, count=1).partition("\0")
    if document:
        fields = re.findall(r"<(?:Code|Message)>([^<\n]*)", text)
        text = head + ": ".join(fields)
    elif causes := re.findall(r'message: "([^"]+)"', details):
        text += f": {causes[-1]}"
    text = re.sub(r"(https?://[^\s?]+)\?\S*", r"\1", text)
    text = re.sub(r"(?s)^.*Server returned non-2xx status code: ", "HTTP ", text)
    text = re.sub(r" in [\d.]+\w*s(, after .*?)? +- ", ": ", text)
    return " ".join(text.split())[:_MESSAGE_CHARS].rstrip(":.")
