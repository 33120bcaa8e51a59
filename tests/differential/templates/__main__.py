"""Compare generated Go templates with the consul-template in CONSUL_TEMPLATE."""

import argparse
import os
import sys
from collections import Counter

from differential.templates.cases import generate
from differential.templates.comparison import UNKNOWN, differences


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=20, help="the number of seeds")
    parser.add_argument("--show", default=UNKNOWN, help="print the cases of this kind")
    options = parser.parse_args()
    if not (program := os.environ.get("CONSUL_TEMPLATE")):
        parser.error("set CONSUL_TEMPLATE to the path of consul-template")
    counts, total = Counter(), 0
    for seed in range(options.first, options.first + options.seeds):
        generated = generate(seed)
        total += len(generated)
        for kind, case, own, theirs in differences(program, generated):
            counts[kind] += 1
            if kind == options.show:
                print(f"seed {seed}: {case.text}")
                print(f"  pyconsul: {own.error or repr(own.output)}")
                print(f"  original: {theirs.error or repr(theirs.output)}")
    print(f"{total} cases, of which {counts.total()} differ")
    for kind, count in counts.most_common():
        print(f"{count:6} {kind}")
    return 1 if counts[UNKNOWN] else 0


sys.exit(main())
