"""Switch a release of HashiCorp's chart with one server, and go back."""

from .consul_switch import *  # noqa: F403

SERVERS = 1
