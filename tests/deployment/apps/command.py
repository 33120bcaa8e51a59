"""The command that ``pyconsul exec`` runs. Its arguments are an ID and a duration."""

import sys
import time

from journal import record

record("begun", sys.argv[1])
time.sleep(float(sys.argv[2]))
record("finished", sys.argv[1])
