"""The FILE argument of the ``snapshot`` commands: a path, a URL or ``-latest``."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Generator, Mapping
from typing import TYPE_CHECKING, BinaryIO

from pyconsul.cli.errors import CommandError
from pyconsul_client.commandline import BOOL, DIRECTORY, FILE, Flag, Flags
from pyconsul_client.errors import ClientError
from pyconsul_support.platform.files import pread

if TYPE_CHECKING:
    from pyconsul.backup.config import Config

CONFIG_FLAGS = (
    Flag(
        "config-file",
        "JSON file with a snapshot_agent object.",
        FILE,
        multiple=True,
        dest="config",
    ),
    Flag(
        "config-dir",
        "Directory whose .json files are searched for snapshot_agent objects.",
        DIRECTORY,
        multiple=True,
        dest="config",
    ),
    Flag(
        "encryption-key-file",
        "File with the key that archives are encrypted with: 32 bytes in base64.",
        FILE,
    ),
    Flag(
        "instance-metadata",
        "Allow storage credentials from the cloud's instance metadata service.",
        BOOL,
    ),
)
"""The flags that ``snapshot agent`` shares with the commands that read its archives."""
SOURCE_FLAGS = (
    *CONFIG_FLAGS,
    Flag(
        "latest",
        "Treat FILE as a directory or key prefix, and use the newest archive in it.",
        BOOL,
    ),
)
SOURCE_HELP = (
    "\n\n  FILE can be a URL: s3://BUCKET/KEY, az://CONTAINER/NAME or gs://BUCKET/NAME.\n"
    "  Credentials come from the snapshot agent's configuration or the environment."
)
_CONFIG_KEYS = {
    "encryption-key-file": "snapshot.encryption_key_file",
    "instance-metadata": "instance_metadata",
}


def load_config(flags: Flags, overrides: Mapping[str, object]) -> Config:
    """Load the snapshot agent's configuration from the files that the flags name.

    ``overrides`` maps dotted keys to values that take precedence over the files and
    flags.
    """
    from pyconsul.backup.config import load

    given = {key: flags.value(f) for f, key in _CONFIG_KEYS.items() if f in flags.given}
    return load(flags.many("config"), {**given, **overrides})


@contextlib.contextmanager
def opened(flags: Flags, location: str) -> Generator[BinaryIO]:
    """Return a context manager that provides the snapshot at ``location`` as a file.

    ``location`` is a path or a storage URL. The archive is downloaded and decrypted if
    necessary. A pipe is copied, because commands read the archive more than once.
    """
    from pyconsul.backup.encryption import MAGIC

    with contextlib.ExitStack() as stack:
        try:
            if "://" in location or flags.given & {flag.label for flag in SOURCE_FLAGS}:
                from pyconsul.backup.sources import open_archive

                latest = flags.switch("latest")
                source = open_archive(location, load_config(flags, {}), latest=latest)
                location, file = stack.enter_context(source)
                if latest:
                    print(f"Using {location}", file=sys.stderr)
            else:
                file = stack.enter_context(open(location, "rb"))
            if not file.seekable():
                from pyconsul.backup.archive import read_chunks, scratch_file, spool

                pipe, file = file, stack.enter_context(scratch_file())
                spool(read_chunks(pipe), file)
        except ClientError as error:
            raise CommandError(f"Error opening snapshot file: {error}") from None
        except OSError as error:
            reason = (error.strerror or str(error)).lower()
            raise CommandError(
                f"Error opening snapshot file: open {location}: {reason}"
            ) from None
        if pread(file.fileno(), len(MAGIC), 0) == MAGIC:
            raise CommandError(
                f"Error opening snapshot file: {location} is encrypted; "
                "pass its key with -encryption-key-file"
            )
        yield file
