"""The command that ``pyconsul lock`` runs."""

import signal

from journal import exclusive

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
with exclusive("backup"):
    signal.sigwait([signal.SIGTERM])
