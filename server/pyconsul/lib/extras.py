"""The installation advice for optional dependencies."""

from __future__ import annotations


def install_advice(extra: str) -> str:
    """Return how to install an extra. No index has the package, so it is not named."""
    return (
        f"run \"pip install '.[{extra}]'\" in a clone of the pyconsul repository, "
        "or install the pyconsul-full archive"
    )
