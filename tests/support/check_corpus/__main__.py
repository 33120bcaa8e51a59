"""Print the statuses that a program observes: ``python -m check_corpus PROGRAM``."""

import json
import sys

from check_corpus.run import observe

statuses = {name: status for name, (status, _) in observe(sys.argv[1:]).items()}
print(json.dumps(statuses, indent=0))
