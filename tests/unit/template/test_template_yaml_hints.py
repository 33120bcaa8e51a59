"""The template tool's YAML errors have the hints of ``kv import``."""

import pytest
import yaml

from pyconsul_template.ctmpl.library.table import _parse_yaml
from pyconsul_template.data.from_file import parse_data
from pyconsul_template.errors import ConfigError
from pyconsul_template.functions.ansible.documents import from_yaml


@pytest.mark.parametrize(
    "parse", [_parse_yaml, from_yaml, lambda text: parse_data(text, "data.yaml")]
)
@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("kv:\n\ta: 1\n", "indent with spaces instead of tabs"),
        ("```yaml\nkv: {}\n```\n", "remove the Markdown code fence"),
        ("a: 1\nb:\xa02\nc: 3\n", "line 2 has a non-breaking space"),
    ],
)
def test_a_syntax_error_has_a_hint(parse, text, hint):
    with pytest.raises((ValueError, ConfigError, yaml.YAMLError), match=hint):
        parse(text)
