"""The earlier import path of the platform layer's signal functions."""

from pyconsul_support.platform.processes import send_signal as send_signal
from pyconsul_support.platform.shell import with_shell_traps as with_shell_traps
from pyconsul_support.platform.signals import NOT_FORWARDED as NOT_FORWARDED
from pyconsul_support.platform.signals import SIGNALS as SIGNALS
from pyconsul_support.platform.signals import UNCATCHABLE as UNCATCHABLE
from pyconsul_support.platform.signals import forwarded as forwarded
from pyconsul_support.platform.signals import parse_signal as parse_signal
