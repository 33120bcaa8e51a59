"""Only new legacy rules have a depth limit, so stored ones still open."""

import pytest

from pyconsul.acl.legacy_rules import translate, translate_steps
from pyconsul.lib.timeslice import run_to_end
from pyconsul.types.errors import ConsulError


def test_stored_rules_can_be_deeper_than_new_ones():
    rules = "a " * 410 + "{}"
    assert translate(rules).count('"a"') == 409
    with pytest.raises(ConsulError, match="nested too deeply"):
        run_to_end(translate_steps(rules))
