"""The earlier import path of the platform layer's init process."""

from pyconsul_support.platform.init_process import fork_under_init as fork_under_init
