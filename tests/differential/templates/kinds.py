"""The intended differences from consul-template, and how to recognize them."""

import re

_NOMAD_ITEMS = "Nomad's items are strings"
_NOMAD_LOCK = "a Nomad variable without items has metadata"
_NO_SLICE = "sprig_slice of an empty list is an empty list"
_NO_SORT = "sprig_sortAlpha of a missing value is an empty list"
_NOTHING_TO_SORT = re.compile(
    r'sprig_sortAlpha \(\(keyOrDefault "doc/(less|none)/json" ""\) \| parseJSON\)\.'
)
_NIL = re.compile("<no value>|<nil>")
_LOCK_METADATA = r'nomadVar "none"\)\.(Metadata|Parent|ItemsMap)'

# The patterns search the template, a newline and the original's output or error.
_DIFFERENT_OUTPUT = {
    "records print their fields instead of addresses and internals": (
        r'\n.*(0x[0-9a-f]{8,}|%![a-z]\(\*)|\(scratch\)|^[^\n]*"%d".*\n.*\b\d{11,15}\b'
    ),
    _NOMAD_ITEMS: (
        r'nomadVar "\w+"\)(\.Parent|\.Items)*'
        r'(\.port|\.zone| "port"| "zone"| \| to(YAML|TOML)|\.Values)'
    ),
    _NOMAD_LOCK: _LOCK_METADATA,
    "a check's intervals are durations": (
        r"Definition(\.(Interval|Timeout|Deregister)"
        r"| \| (toJSON|toUnescaped|sprig_\w*Json))"
    ),
    _NO_SORT: r"sprig_sortAlpha.*\n.*<nil>",
    _NO_SLICE: (
        r"sprig_(mustSlice|slice)\b.*"
        r"(sprig_(s?quote|kindOf)|\n.*(<no value>|<nil>|null))"
    ),
    "map keys are sorted, and spew omits its internals": (
        r"sprig_(keys|values)(?! \| sprig_sortAlpha)|spew_s"
    ),
    "contains finds records and the keys of maps": (
        r"(contains\w*|\bin) .*byTag|by(Tag|Meta|Key).* \| contains"
        r'|(contains|\(in)\b.*("zone".*(explode|JSON)|(explode|JSON).*"zone").*\nfalse'
    ),
    "a type has another name or kind": (
        r"sprig_typeOf|\n.*(%![a-z]\(|\bptr\b|spew\.formatState)|printf.*StreamStatus"
        r"|peerings.*printf .%[sqd]. \$e}}|kindOf.*\nu?int64"
        r"|\n.*%!\(EXTRA \[\]\*dependency"
    ),
    "times and numbers of any type are converted": (
        r"sprig_duration|Time \| sprig_(int|ceil|floor|float|add|sub|mul|div|max|min)"
    ),
    "snakecase and kebabcase keep punctuation": r"sprig_(snake|kebab)case [^)]*/pairs",
    "inline TOML tables are valid": r"toTOML.*\n.*\dDefinition = ",
}
_ONLY_ORIGINAL_FAILS = {
    _NOMAD_ITEMS: r"\n.*dependency\.NomadVarItem\b",
    _NOMAD_LOCK: _LOCK_METADATA,
    _NO_SLICE: r"sprig_(mustSlice|slice) .*\n.*(untyped nil|len of nil)",
    "a missing list or map is empty": (
        r"\n.*(nil pointer dereference|on zero Value|invalid value; expected"
        r"|nil pointer evaluating interface|using nil \*Time|unexpected end of JSON)"
    ),
    "a value of another type is accepted": (
        r"\n.*(wrong type for value|wrong argument type|value has type"
        r"|expected (integer|string)"
        r"|toml: (top-level|cannot encode a map)|json: unsupported type|non-comparable)"
        r"|sprig_(semver|gen|build).*\n.*(len of type|can't iterate)"
    ),
    "a record has additional fields": (
        r"\n.*can't evaluate field (RootCert|IntermediateCerts|NodeDatacenter) "
    ),
    "a range outside a string or an empty argument list is accepted": (
        r"\n.*(slice bounds out of range|wrong number of args for sprig_values)"
        r"|index \(printf.*\n.*index out of range"
    ),
}


def kind_of(case, own, theirs):
    """Return the name of an intended difference, or ``None``."""
    if "and the template reads a secret" in own.error and _NIL.search(theirs.output):
        return "a missing value in a file with secrets is an error"
    if "a secret lacks a field that the template reads" in own.error:
        return "a secret's missing field is not converted to text"
    if _NOTHING_TO_SORT.search(case.text):
        # The original's list has the text "<nil>", so it even has a first item.
        return _NO_SORT
    if own.output is None:
        return None
    rules = _ONLY_ORIGINAL_FAILS if theirs.error else _DIFFERENT_OUTPUT
    text = f"{case.text}\n{theirs.error or theirs.output}"
    return next((k for k, rule in rules.items() if re.search(rule, text, re.S)), None)
