"""Generate templates, histories of data, and the output of plain Jinja2 for them."""

from __future__ import annotations

import functools
import random
from types import SimpleNamespace

import jinja2

WORDS = ("a", "b", "c")
"""The names of services and keys, and the values of keys, so that lookups can nest."""


class World:
    """Keys and services that change at random, in the format of ``-data``."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        paths = [*WORDS, *(f"{a}/{b}" for a in WORDS for b in WORDS)]
        self.kv = {path: rng.choice(WORDS) for path in paths}
        self.services = {}
        for name in WORDS:
            self._register(name)

    def _register(self, name):
        rng = self.rng
        self.services[name] = [
            {"node": node, "port": rng.randint(1, 4), "meta": {"z": rng.choice(WORDS)}}
            for node in sorted(rng.sample(WORDS, rng.randint(0, 3)))
        ]
        if not self.services[name]:
            del self.services[name]

    def change(self):
        rng = self.rng
        choice, optional = rng.random(), f"optional/{rng.choice(WORDS)}"
        if choice < 0.45:
            self._register(rng.choice(WORDS))
        elif choice < 0.8:
            self.kv[rng.choice([*self.kv, *WORDS * 3])] = rng.choice(WORDS)
        elif not self.kv.pop(optional, None):
            self.kv[optional] = rng.choice(WORDS)

    def data(self):
        return {"kv": self.kv, "services": self.services}


class PlainJinja:
    """Jinja2 with plain functions, and with filters that return lists."""

    def __init__(self, files, world):
        def service(name):
            return [
                SimpleNamespace(**item | {"id": name, "meta": dict(item["meta"])})
                for item in world.services.get(name, ())
            ]

        def listed(function):
            return functools.wraps(function)(lambda *a, **k: list(function(*a, **k)))

        self._environment = environment = jinja2.Environment(
            loader=jinja2.DictLoader(files),
            undefined=jinja2.StrictUndefined,
            extensions=["jinja2.ext.do", "jinja2.ext.loopcontrols"],
            bytecode_cache=_CodeCache(),
        )
        environment.globals |= {
            "key": world.kv.get,
            "key_exists": world.kv.__contains__,
            "service": service,
            "services": lambda: [
                SimpleNamespace(name=n) for n in sorted(world.services)
            ],
        }
        environment.filters["key"] = jinja2.pass_context(lambda _, path: world.kv[path])
        for name in ("map", "selectattr", "reverse"):
            environment.filters[name] = listed(environment.filters[name])

    def render(self):
        self._environment.cache.clear()
        return self._environment.get_template("main.j2").render()


class _CodeCache(jinja2.BytecodeCache, dict):
    def load_bytecode(self, bucket):
        bucket.code = self.get(bucket.key)

    def dump_bytecode(self, bucket):
        self[bucket.key] = bucket.code


def expand(rng, grammar, text, depth=3):
    """Replace each ``<symbol>``. The first two choices of a symbol end the nesting."""
    first, *parts = text.split("<")
    for part in parts:
        symbol, _, rest = part.partition(">")
        choice = rng.choice(grammar[symbol][: None if depth > 0 else 2])
        first += expand(rng, grammar, choice, depth - 1) + rest
    return first


JINJA = {
    "w": WORDS,
    "word": [
        "'<w>'",
        "key('<w>')",
        *("v", "ns.v", "seen[-1]", "table.v", "pick(<word>)", "key(<word>)"),
        "key(<word> ~ '/' ~ <word>)",
        "key('%s/<w>' % <word>)",
        "key('{}/<w>'.format(<word>))",
        "key([<word>, <word>] | join('/'))",
        "key('optional/' ~ <word>, <word>)",
        "(key('optional/<w>', '') or <word>)",
        "('<w>' | key | upper | lower)",
        "(<word> if <test> else <word>)",
        "(<list> | map(attribute='meta.z') | first | default('<w>'))",
        "'abc'[(<list> | length) % 3]",
    ],
    "test": [
        "key_exists('optional/<w>')",
        "service('<w>')",
        *("<word> == <word>", "not <test>", "(<test> and <test>)", "<list>"),
        *("<word> in seen", "<word> is string", "<word> in 'ab'"),
    ],
    "list": [
        "service('<w>')",
        "service(<word>)",
        *(
            "(pool | list)",
            "(<list> | selectattr('port', 'gt', 2))",
            "(<list> | reverse)",
        ),
    ],
    "body": [
        "<do><do>",
        "<do>{{ key(v ~ '/' ~ ns.v) }}{{ key(seen[-1] ~ '/' ~ table.v) }}",
    ],
    "do": [
        "{{ <word> }} ",
        "{% set ns.v = <word> %}",
        "{% set v = <word> %}",
        "{% set v %}{{ <word> }}{% endset %}",
        "{% set pool = <list> %}",
        "{% if <test> %}{% set v = <word> %}{% endif %}",
        "{% if <test> %}<body>{% elif <test> %}<do>{% else %}<body>{% endif %}",
        "{% for s in <list> %}{{ s.id }}{{ s.port }}{{ s.meta }}{% endfor %}",
        "{% for s in service(v) %}{{ loop.index }}{{ s.node }}{% else %}-{% endfor %}",
        "{% for s in <list> %}{% set v = s.meta.z %}<body>{% else %}<do>{% endfor %}",
        "{% for s in <list> if <test> %}{{ key('abc'[loop.index % 3]) }}{% endfor %}",
        "{% for v in 'abc' %}{% if <test> %}{% <jump> %}{% endif %}<body>{% endfor %}",
        "{% for n in services() %}{% for s in service(n.name) %}{{ s.port }}"
        "{% endfor %}{{ <word> }}{% endfor %}",
        "{% for n in services() %}{{ loop.index }}{{ key(n.name) }}{% endfor %}",
        "{% do seen.append(<word>) %}",
        "{% set alias = seen %}{% if <test> %}{% do alias.append('<w>') %}{% endif %}",
        "{% do table.update({'v': <word>}) %}",
        "{% do pool.extend(service(<word>)) %}",
        "{% if pool %}{{ pool.pop().port }}{% endif %}",
        "{% for s in <list> %}{{ s.meta }}{% do s.meta.update(n=v) %}{% endfor %}",
        "{% filter upper %}<body>{% endfilter %}",
        "{% with v = <word> %}<body>{% endwith %}",
        "{% call twice() %}<do>{% endcall %}",
        "{% autoescape true %}{{ '&' ~ <word> }}{% endautoescape %}",
    ],
    "jump": ["break", "continue"],
}
_VARIABLES = (
    "{% set v = key('<w>') %}{% set ns = namespace(v='a') %}{% set seen = ['b'] %}"
    "{% set table = {'v': 'c'} %}{% set pool = service('<w>') %}"
    "{% macro pick(name) %}{{ key(name) }}{% endmacro %}"
    "{% macro twice() %}{{ caller() }}{{ caller() }}{% endmacro %}"
)
_OTHER_FILES = [
    "{% include 'a.j2' %}",
    "{% include <word> ~ '.j2' %}",
    "{% import 'lib.j2' as lib %}{{ lib.show(<word>) }}{{ key(lib.ns.v) }}",
    "{% from 'lib.j2' import v as w, pool as p %}{{ key(w) }}{{ p | length }}",
    "{% if <test> %}{% include 'b.j2' %}{% endif %}",
]


def jinja_files(rng):
    """Return the text of ``main.j2`` and the files that it uses, by name."""
    files = {f"{word}.j2": expand(rng, JINJA, "<do>") for word in WORDS}
    library = _VARIABLES + "<do>{% macro show(v) %}<do>{% endmacro %}"
    files["lib.j2"] = expand(rng, JINJA, library)
    grammar = JINJA | {"other": _OTHER_FILES}
    main = _VARIABLES + "<body><other><body>"
    if rng.random() < 0.3:
        base = "{{ key('<w>') }}{% block b %}{{ key('<w>/<w>') }}{% endblock %}"
        files["base.j2"] = expand(rng, JINJA, base)
        block = f"{{% block b %}}{main}{{{{ key(super()) }}}}{{% endblock %}}"
        main = "{% extends 'base.j2' %}" + block
    return files | {"main.j2": expand(rng, grammar, main, 5)}


GO = {
    "w": WORDS,
    "word": [
        '"<w>"',
        '(key "<w>")',
        *("$v", "$m.v", '(scratch.Get "v")', "(key <word>)"),
        '(key (printf "%s/%s" <word> <word>))',
        '(or (keyOrDefault "optional/<w>" "") <word>)',
        '(executeTemplate "pick" <word>)',
        '(index (scratch.MapValues "m") 0)',
    ],
    "test": [
        '(keyExists "optional/<w>")',
        '(service "<w>")',
        *("(eq <word> <word>)", "(not <test>)", "(and <test> <test>)"),
    ],
    "body": [
        "<do><do>",
        '<do>{{ key (print $v "/" $m.v) }}{{ key (scratch.Get "v") }}',
    ],
    "do": [
        "{{ <word> }} ",
        "{{ $v = <word> }}",
        '{{ scratch.Set "v" <word> }}',
        '{{ scratch.MapSet "m" <word> <word> }}',
        '{{ $_ := sprig_set $m "v" <word> }}',
        "{{ if <test> }}<body>{{ else if <test> }}<do>{{ else }}<body>{{ end }}",
        '{{ if <test> }}{{ template "store" <word> }}{{ end }}',
        "{{ with <word> }}{{ key . }}{{ else }}<do>{{ end }}",
        "{{ range service $v }}{{ .Port }}{{ .Weights }}{{ .ServiceMeta }}{{ end }}",
        "{{ range service <word> }}{{ $v = .ServiceMeta.z }}<body>{{else}}<do>{{end}}",
        "{{ range services }}{{ range service .Name }}{{ .Port }}{{ end }}{{ end }}",
        "{{ range 2 }}{{ if <test> }}{{ <jump> }}{{ end }}<body>{{ end }}",
        "{{ range service <word> }}{{ $x := .ServiceMeta }}{{ $x }}<modify>{{ end }}",
        "{{ $x := agentSelf.Config }}{{ $x.a }}{{ $x.b }}{{ $x.NodeName }}<modify>",
    ],
    "modify": [
        "{{ $_ := sprig_set $x <word> <word> }}",
        '{{ $_ := sprig_unset $x "NodeName" }}',
        "{{ $_ := sprig_merge $x (sprig_dict <word> 1) }}",
        '{{ $_ := sprig_mustMergeOverwrite sprig_dict (sprig_dict "x" $x)'
        ' (sprig_dict "x" (sprig_dict <word> 2)) }}',
        '{{ scratch.Set "x" $x }}{{ scratch.MapSet "x" <word> 3 }}',
    ],
    "jump": JINJA["jump"],
}


def go_files(rng):
    """Return the text of ``main.ctmpl``, by name."""
    main = (
        '{{ define "pick" }}{{ key . }}{{ end }}'
        '{{ define "store" }}{{ scratch.Set "v" . }}{{ end }}'
        '{{ $v := key "<w>" }}{{ $m := sprig_dict "v" "b" }}{{ scratch.Set "v" "c" }}'
        '{{ scratch.MapSet "m" "c" "a" }}<body><body><body>'
    )
    return {"main.ctmpl": expand(rng, GO, main, 5)}
