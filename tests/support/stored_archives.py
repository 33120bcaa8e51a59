"""Unpacks the archives in ``tests/data``."""

import tarfile


def extract(path, directory):
    with tarfile.open(path) as archive:
        # Debian 12 has Python 3.11.2, which lacks extraction filters.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(directory)
