"""Generate templates that apply the ordinary consumers to each function's result.

The functions come from the tool's own table, and get arguments of the types that it
declares. ``@`` stands for the name of the data: ``full``, ``less`` or ``none``.
"""

import json
import random
import re
from functools import cache
from typing import NamedTuple

from differential.templates import servers
from differential.templates.renderers import ours
from pyconsul_template.ctmpl.functions import Environment, FunctionTable
from pyconsul_template.ctmpl.lookups import GoLookups
from pyconsul_template.ctmpl.sprig_all import GENERATORS
from pyconsul_template.data.source import Source
from pyconsul_template.errors import UnavailableFunction

LEVELS = ("full", "less", "none")
_LOOKUPS = GoLookups(Source(servers.Reader()), None)
FUNCTIONS = {
    name: function
    for name, function in FunctionTable(
        Environment(lookups=_LOOKUPS, denied=(), file_root=None, execute=str)
    ).items()
    # No call of these can succeed.
    if not isinstance(function.apply, UnavailableFunction)
    and name not in ("call", "sprig_fail")
}
LOOKUPS = {
    name
    for name, function in FUNCTIONS.items()
    if getattr(function.apply, "__self__", None) is _LOOKUPS
}


def _document(name):
    return f'(keyOrDefault "doc/@/{name}" "")'


_JSON = f"({_document('json')} | parseJSON)"
_SERVICE, _TREE = '(service "@")', '(tree "@")'
_WORDS = f'(split "," {_document("list")})'
_TIME = '(sprig_toDate "2006-01-02" "2030-01-02")'
_MAPS = [_JSON, f"{_JSON}.db", f"({_TREE} | explode)"]
_LISTS = [f"{_JSON}.hosts", f"({_SERVICE} | byTag).primary"]
BY_TYPE = {
    "s": [_document("list"), _document("pairs"), '"zone"', '"a"', '","'],
    "i": ["1", "2", f"(len {_WORDS})"],
    "b": ["true", '(keyExists "@/zone")'],
    "f": ["1.5"],
    "S": [_WORDS],
    "l": _LISTS,
    "m": _MAPS,
    "p": [_TREE],
}
BY_TYPE["a"] = [
    *(*_MAPS, *_LISTS, _WORDS, f"{_JSON}.zone", f"{_JSON}.port"),
    *(_document("list"), '"zone"', "2", f"(len {_WORDS})"),
]
"""The arguments for each letter of a function's parameter types."""

_NUMBER = '(keyOrDefault "@/port" "")'
_KEY = '(sprig_genPrivateKey "ecdsa")'
_CA = f'(sprig_genCAWithKey "ca" 1 {_KEY})'
ARGUMENTS = {
    name: arguments
    for names, *arguments in (
        ("key kv keyExists key_exists", '"@/zone"'),
        ("keyOrDefault key_or_default", '"@/zone" ""'),
        ("service connect safeService", '"@"', '"@|any"', '"primary.@"'),
        ("ls safeLs tree safeTree caLeaf checks query event session", '"@"'),
        ("coordinate configEntries nomadService nomadVar nomadVarExists", '"@"'),
        ("nomadVarList nomadVarListSafe", '"@"'),
        ("services nodes datacenters peerings nomadServices", ""),
        ("exportedServices importedServices", '"default"'),
        ("node", '"big"', '"half"', '"bare"', '"ghost"'),
        ("secret secretExists", '"secret/@"'),
        ("secretOrDefault", '"secret/@" "zone" ""'),
        ("secrets", '"list/@"'),
        ("pkiCert", '"pki/issue/@" "common_name=a"'),
        ("httpJSON http_json", '"http://127.0.0.1/@"'),
        ("mustEnv", '"PATH"'),
        ("file", '""'),
        ("plugin", f'"echo" {_document("list")}'),
        ("writeToFile", f'"written" "" "" "0600" {_document("list")}'),
        ("sockaddr", '"GetAllInterfaces | include `flags` `loopback` | attr `name`"'),
        ("executeTemplate", f'"item" {_JSON}.zone'),
        ("parseJSON sprig_fromJson sprig_mustFromJson", _document("json")),
        ("parseYAML", _document("yaml")),
        ("parseBool", '(keyExists "@/zone" | print)'),
        ("parseInt parseUint parseFloat", _NUMBER),
        ("base64Decode base64URLDecode", f"(base64Encode {_document('list')})"),
        ("splitToMap", f'"," "=" {_document("pairs")}'),
        ("byKey", _TREE),
        ("byTag", _SERVICE, "services", '(nomadService "@")'),
        ("byPort haproxyServers nginxServers", _SERVICE),
        ("byMeta", f'"zone" {_SERVICE}', f'"weight|int,zone" {_SERVICE}'),
        ("sortBy", f'"Port" {_SERVICE}'),
        ("hostPort serverName", f"(index {_SERVICE} 0)"),
        ("timestamp", '"2006"'),
        ("sprig_dig", f'"db" "zone" "d" {_JSON}'),
        ("sprig_semver", '"1.2.3-rc1"'),
        ("sprig_semverCompare", '">1" "1.2.3"'),
        ("sprig_date", f'"2006" {_TIME}'),
        ("sprig_dateInZone sprig_date_in_zone", f'"2006" {_TIME} "UTC"'),
        ("sprig_htmlDate sprig_unixEpoch sprig_ago", _TIME),
        ("sprig_htmlDateInZone", f'{_TIME} "UTC"'),
        ("sprig_dateModify sprig_date_modify", f'"1h" {_TIME}'),
        ("sprig_mustDateModify sprig_must_date_modify", f'"1h" {_TIME}'),
        ("sprig_toDate sprig_mustToDate", '"2006-01-02" "2030-01-02"'),
        ("sprig_urlParse", '"http://u@a/b?c#d"', '""'),
        ("sprig_urlJoin", '(sprig_urlParse "http://a/b")'),
        ("sprig_randInt", "1 5"),
        ("sprig_derivePassword", '1 "pin" "a" "b" "c"'),
        ("sprig_decryptAES", '"k" (sprig_encryptAES "k" "a")'),
        ("sprig_genPrivateKey", '"ecdsa"'),
        ("sprig_genCAWithKey", f'"a" 1 {_KEY}'),
        ("sprig_genSelfSignedCert", '"a" nil nil 1'),
        ("sprig_genSelfSignedCertWithKey", f'"a" nil nil 1 {_KEY}'),
        ("sprig_genSignedCert", f'"a" nil nil 1 {_CA}'),
        ("sprig_genSignedCertWithKey", f'"a" nil nil 1 {_CA} {_KEY}'),
        (
            "sprig_buildCustomCert",
            f"(base64Encode {_CA}.Cert) (base64Encode {_CA}.Key)",
        ),
    )
    for name in names.split()
}
"""The arguments of the functions for which a value of the right type is not enough."""

VARYING = {"sprig_now", "sprig_ago", *(f"sprig_{name}" for name in GENERATORS)}
"""The functions whose result is random or depends on the time."""

_HELPERS = [
    name
    for name, function in FUNCTIONS.items()
    if function.kinds and name not in {*ARGUMENTS, *LOOKUPS, *VARYING}
]

_ENCODERS = ("toJSON", "toJSONPretty", "toYAML", "toTOML")
CONSUMERS = [
    "{{§}}",
    "{{print §}}",
    *(f'{{{{printf "{verb}" §}}}}' for verb in ("%v", "%s", "%d", "%q")),
    "{{len §}}",
    *(f"{{{{index § {key}}}}}" for key in ('"zone"', "0", "80")),
    "{{§.zone}}",
    "{{§.Misspelled}}",
    "{{range §}}i{{else}}e{{end}}",
    "{{range $k, $v := §}}{{$k}},{{end}}",
    "{{if §}}y{{else}}n{{end}}",
    "{{with §}}y{{else}}n{{end}}",
    "{{not §}}",
    '{{or § "d"}}',
    *(f"{{{{eq § {other}}}}}" for other in ('""', '"a"', "0", "nil")),
    "{{gt § 0}}",
    *(f"{{{{§ | {name}}}}}" for name in _ENCODERS),
    '{{sprig_dict "k" § | toTOML}}',
    '{{§ | join ","}}',
    '{{§ | contains "a"}}',
    '{{split "," "a,b" | contains §}}',
    "{{§ | toUpper}}",
    "{{§ | add 1}}",
    "{{§ | byTag | len}}",
    '{{§ | sprig_default "d"}}',
    "{{§ | sprig_empty}}",
    "{{§ | sprig_quote}}",
    "{{§ | sprig_int}}",
    '{{§ | sprig_join ","}}',
    "{{§ | sprig_first}}",
    "{{§ | sprig_keys | sprig_sortAlpha}}",
    '{{sprig_hasKey § "zone"}}',
    "{{§ | sprig_kindOf}}",
]
"""``§`` stands for the value."""

_METHODS = {
    "nomadVar": [
        *(".Keys", ".Values", ".Tuples", ".ItemsMap", ".Metadata", ".Parent"),
        *(".zone.Key", ".zone.Value", ".Metadata.ModifyTime.Time"),
    ],
    "caLeaf": [".ValidBefore.Unix", ".ValidBefore.Month", ".ValidBefore.Weekday"],
    "sprig_semver": [".Major", ".Prerelease"],
}
"""The selectors that a value's JSON does not show."""


class Case(NamedTuple):
    function: str
    shape: str
    """The text before the name of the data is filled in."""
    level: str

    @property
    def text(self):
        return _filled(self.shape, self.level)


def _filled(shape, level):
    return re.sub(r'(?<=["/.])@', level, shape)


def _shape(loops, value, consumer):
    body = consumer.replace("§", value)
    for loop in reversed(loops):
        body = f"{{{{range $e := {loop}}}}}{body};{{{{end}}}}"
    return body


def _on_full_data(call, consumer):
    return ours(_filled(consumer.replace("§", call), "full"))


def _arguments(name, rng):
    function = FUNCTIONS[name]
    counts = [n for n in range(7) if not function.arity_error(name, n)]
    kinds = map(function.kind, range(rng.choice(counts[:3])))
    return [rng.choice(BY_TYPE[kind]) for kind in kinds]


def _call(name, rng):
    given = (
        [rng.choice(ARGUMENTS[name])] if name in ARGUMENTS else _arguments(name, rng)
    )
    return f"({' '.join([name, *given]).strip()})"


def _working_call(name, rng):
    """Return a call of the function that succeeds on full data, or ``None``."""
    calls = (_call(name, rng) for _ in range(500))
    return next((c for c in calls if not _on_full_data(c, "{{$_ := §}}").error), None)


def _consumer(loops, value, rng):
    """Return an ordinary consumer, or a call that passes the value to any function."""
    numbers = ours(_filled(_shape(loops, value, "{{§ | sprig_int}}"), "full")).output
    if re.search(r"\d{5}", numbers or ""):
        # consul-template has no limits, so a Unix time must not become a count.
        return rng.choice([each for each in CONSUMERS if "range" not in each])
    if rng.random() < 0.8:
        return rng.choice(CONSUMERS)
    name = rng.choice(_HELPERS)
    arguments = _arguments(name, rng)[:-1]
    return f"{{{{{' '.join(['§ |', name, *arguments])}}}}}"


def _parts(loops, value, data, rng):
    """Yield the value, and each value inside it, with the loops that reach it."""
    yield loops, value
    if isinstance(data, list) and data:
        yield from _parts((*loops, value), "$e", data[-1], rng)
    elif isinstance(data, dict):
        for key, item in data.items():
            if not re.fullmatch(r"[\w-]+", key):
                continue
            if key.isdecimal():
                inner = f"(index {value} {key})"
            elif key.isidentifier() and (key[0].isupper() or rng.random() < 0.5):
                inner = f"{value}.{key}"
            else:
                inner = f'(index {value} "{key}")'
            yield from _parts(loops, inner, item, rng)


def generate(seed):
    """Return the cases of a seed, which has every function that can be called."""
    rng = random.Random(seed)
    cases = {}
    for name in FUNCTIONS:
        if (call := _working_call(name, rng)) is None:
            continue
        if name in VARYING:  # Some of them are slow.
            chosen = [((), call, rng.choice(CONSUMERS), "full")]
        else:
            data = json.loads(_on_full_data(call, "{{§ | toJSON}}").output or "null")
            inner = [*_parts((), call, data, rng)][1:]
            inner += [((), call + method) for method in _METHODS.get(name, ())]
            values = [((), call)] * (3 if inner else 1)
            values += rng.sample(inner, min(len(inner), 20 if name in LOOKUPS else 3))
            consumers = [(*value, _consumer(*value, rng)) for value in values]
            # This call can fail, so that the comparison finds what only we reject.
            consumers.append(((), _call(name, rng), "{{§}}"))
            chosen = [(*each, level) for each in consumers for level in LEVELS]
        for loops, value, consumer, level in chosen:
            case = Case(name, _shape(loops, value, consumer), level)
            cases.setdefault(case.text, case)
    return list(cases.values())


@cache
def lookup_calls():
    """Return the calls through which the cases read from a server."""
    calls = [
        f"{name} {arguments}"
        for name in sorted(LOOKUPS)
        for arguments in ARGUMENTS.get(name, [""])
    ]
    calls += [_NUMBER, *map(_document, ("json", "yaml", "list", "pairs"))]
    return sorted({_filled(c, level) for c in calls for level in LEVELS})
