"""Remove private keys from text that is logged or displayed."""

from __future__ import annotations

import re

from pyconsul_support.redaction import HIDDEN

_KEY = re.compile(
    r"-{1,5}BEGIN [A-Z ]{0,20}PRIVATE KEY.*?(END [A-Z ]{0,30}KEY-+|\Z)", re.DOTALL
)


def hide_private_keys(text: str) -> str:
    """Replace each PEM private key in ``text``, even one whose end is missing."""
    return _KEY.sub(HIDDEN, text)
