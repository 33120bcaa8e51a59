"""Settings of ``pyconsul-template`` without a configuration file."""

from pyconsul_support.settings import schema
from pyconsul_template.settings.build import build
from pyconsul_template.settings.files import KEYS


def settings_from_dict(content, **options):
    """Build settings from a dict that has the structure of a configuration file."""
    return build(schema.check(dict(content), KEYS, "configuration"), **options)
