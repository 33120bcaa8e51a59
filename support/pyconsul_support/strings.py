"""String functions that the standard library lacks."""


def common_prefix(first: str, second: str) -> str:
    """Return the longest shared prefix. Python 3.15 deprecates ``commonprefix``."""
    for at, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return first[:at]
    return first[: len(second)]
