"""Avoid the calls that abort Windows Python under Wine 8.

`wine.py` installs this file as `sitecustomize`.
"""

import os
import sys

# Without this module, `platform` reads the version of Windows in another way.
sys.modules["_wmi"] = None


def _getppid():
    import psutil

    return psutil.Process().ppid()


os.getppid = _getppid
