"""The earlier import path of the watchdog of ``pyconsul lock``."""

from pyconsul_support.platform.watchdog import clock as clock
from pyconsul_support.platform.watchdog import end as end
from pyconsul_support.platform.watchdog import watch as watch
