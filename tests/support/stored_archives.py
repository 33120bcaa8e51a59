"""Unpacks the archives in ``tests/data``."""

import tarfile


def extract(path, directory):
    with tarfile.open(path) as archive:
        archive.extractall(directory)
