"""Import a mutant in place of its module, so that the checkout is never changed.

``tests/mutate.py`` copies this file to ``sitecustomize.py`` on ``PYTHONPATH``. It
therefore applies to pytest, the fork servers and every other Python subprocess.
"""

import json
from importlib.machinery import SourceFileLoader
from pathlib import Path

_request = json.loads(Path(__file__).with_name("request.json").read_text())
_get_code = SourceFileLoader.get_code


def get_mutated_code(loader, name):
    if loader.path == _request["path"]:
        return compile(_request["source"], loader.path, "exec", dont_inherit=True)
    return _get_code(loader, name)


SourceFileLoader.get_code = get_mutated_code
