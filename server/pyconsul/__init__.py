"""pyconsul: the agent, the server and the ``pyconsul`` command."""

__version__ = "0.14.0"

CONSUL_VERSION = "1.22.0"
"""The Consul API version that agents report, unless the key ``version`` is set.

It has no suffix, because version constraints such as Nomad's reject pre-releases.
"""

BUILD_DATE = "0001-01-01T00:00:00Z"
"""The build date that agents report. A Python package has none, so it is Go's zero."""
