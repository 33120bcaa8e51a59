"""Switch a release of HashiCorp's chart with three servers, and go back."""

from .consul_switch import *  # noqa: F403

SERVERS = 3
