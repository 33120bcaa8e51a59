"""Compare the generated cases with consul-template, and name each difference."""

import re
from functools import cache

from differential.templates import cases
from differential.templates.kinds import kind_of
from differential.templates.renderers import original, ours

UNKNOWN = "unknown"
_NOT_SERVED = {"pkiCert"}
"""consul-template parses the certificate, and the stub has none."""


@cache
def _shared_functions(program):
    """Return the functions that both programs have."""
    names = [name for name in cases.FUNCTIONS if name not in _NOT_SERVED]
    results = original(
        program, [f"{{{{if false}}}}{{{{{n}}}}}{{{{end}}}}" for n in names]
    )
    return {n for n, result in zip(names, results, strict=True) if not result.error}


def shared_lookups(program):
    """Return the lookup calls that both programs can render."""
    return [
        call
        for call in cases.lookup_calls()
        if call.strip("(").split()[0] in _shared_functions(program)
        and not ours(f"{{{{$_ := {call}}}}}").error
    ]


def differences(program, generated):
    """Yield the kind, the case and both results for each case that differs."""
    lookups = shared_lookups(program)
    foreign = set(cases.FUNCTIONS) - _shared_functions(program)
    compared = [
        c
        for c in generated
        if not foreign.intersection(re.findall(r"[(|] ?(\w+)", c.text))
    ]
    texts = [case.text for case in compared]
    for case, theirs in zip(compared, original(program, texts, lookups), strict=True):
        own = ours(case.text)
        is_varying = case.function in cases.VARYING
        both_succeed = None not in (own.output, theirs.output)
        if own.output != theirs.output and not (is_varying and both_succeed):
            yield kind_of(case, own, theirs) or UNKNOWN, case, own, theirs
