"""The table of Go template functions, under consul-template's names."""

from __future__ import annotations

import fnmatch
import os
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import Any, cast

from pyconsul_support.limits import Limit
from pyconsul_template.ctmpl import builtins, encode, helpers, sockaddr, spew, sprig_all
from pyconsul_template.ctmpl.calls import Function
from pyconsul_template.ctmpl.lookups import GoLookups
from pyconsul_template.ctmpl.methods import Scratch
from pyconsul_template.ctmpl.printf import printf
from pyconsul_template.ctmpl.values import print_values, printed, println_values
from pyconsul_template.ctmpl.writes import parse_write
from pyconsul_template.data.modifications import Modifications, copied
from pyconsul_template.data.result import Write
from pyconsul_template.errors import GoExecError, UnavailableFunction
from pyconsul_template.functions import balancers
from pyconsul_template.functions import helpers as shared
from pyconsul_template.functions.generated import GeneratedValues

PLUGIN_GROUP = "pyconsul_template.plugins"
PLUGIN_TIMEOUT_S = 30.0
PLUGIN_ERROR_BYTES = 1000
"""Number of trailing bytes of a plugin's stderr to include in an error."""
PLUGIN_BYTES_MAX = Limit(16 * 1024 * 1024, "template_plugin_bytes")
"""Bytes of output from a plugin; more output fails the render."""

_ALIASES = {"key_exists": "keyExists", "key_or_default": "keyOrDefault"}


class Environment:
    """The state that the functions of one Go template share.

    It includes the ``scratch`` values and the queued ``writeToFile`` calls.
    """

    def __init__(
        self,
        *,
        lookups: GoLookups,
        denied: tuple[str, ...],
        file_root: Path | None,
        execute: Callable[[str, Any], str],
        modifications: Modifications | None = None,
    ) -> None:
        self.lookups = lookups
        self.denied = denied
        self.execute = execute
        self._file_root = file_root
        self.generated = GeneratedValues()
        self.modifications = modifications or Modifications()
        self._scratch = Scratch(self.modifications)
        self.writes: list[Write] = []

    def begin(self) -> None:
        """Reset the scratch values and queued writes for a new render."""
        self._scratch.forget()
        self.writes.clear()

    def scratch(self) -> Scratch:
        """Implement the template function ``scratch``.

        It returns a key/value store in which the template can keep temporary values
        during one render.
        """
        return self._scratch

    def execute_template(self, name: str, value: Any = None) -> str:
        """Render the named ``define`` block and return its output."""
        return self.execute(name, value)

    def write_to_file(self, *args: str) -> str:
        """Queue a file to be written when the render is complete."""
        self.writes.append(parse_write(args, self._file_root))
        return ""


def plugin(name: str, *args: Any) -> Any:
    """Return the result of a Python plugin or the output of a program.

    A plugin is an entry point in the group ``pyconsul_template.plugins``. A program
    runs without a shell, and whitespace around its output is stripped.
    """
    if (own := _entry_point(name)) is not None:
        return own(*copied(args))
    texts = [text for arg in args if (text := printed(arg).strip())]
    from pyconsul_client.process import Tail, run_blocking

    output, errors = Tail(PLUGIN_BYTES_MAX), Tail(PLUGIN_ERROR_BYTES)
    outcome = run_blocking(
        [name, *texts], within=PLUGIN_TIMEOUT_S, output=output, errors=errors
    )
    if not outcome.ok:
        why = ": ".join(filter(None, (str(outcome), errors.text().strip())))
        raise GoExecError(f'exec "{name}": {why}')
    if PLUGIN_BYTES_MAX.is_below(output.total):
        raise GoExecError(f'exec "{name}": over {PLUGIN_BYTES_MAX} bytes')
    return output.data.decode("utf-8", "surrogateescape").strip()


@cache
def _entry_point(name: str) -> Callable[..., Any] | None:
    """Return the installed plugin with this name, or ``None``."""
    if "/" in name:
        return None
    from importlib.metadata import entry_points

    for entry in entry_points(group=PLUGIN_GROUP, name=name):
        return entry.load()
    return None


def _parse_csv(*words: str) -> Any:
    # Imported lazily because few templates read CSV.
    from pyconsul_template.functions.formats import parse_csv

    return parse_csv(*words)


def _parse_yaml(text: str) -> Any:
    from pyconsul_support.formats.yaml_load import parse_yaml, scalar

    def read(event: Any) -> Any:
        value = scalar(event)
        if not event.implicit[0]:
            return value
        if value.__class__ is str and value in ("y", "Y", "n", "N"):
            return value in "yY"
        if value.__class__ is int and not -(1 << 63) <= value < 1 << 64:
            return float(value)
        return value

    return parse_yaml(text, read)


def _sort_by(names: str, values: Any) -> list[Any]:
    from pyconsul_template.functions.formats import sort_by

    return sort_by(names, values)


def _operator(*_values: Any) -> Any:
    raise AssertionError("compiled to an operator")


def _must_env(name: str) -> str:
    value = os.environ.get(name)
    if not value:
        why = "not set" if value is None else "empty"
        raise GoExecError(f"mustEnv: environment variable {name} is {why}")
    return value


def _not_all(needles: list[Any], values: Any) -> bool:
    return not helpers.contains_all(needles, values)


def _none(needles: list[Any], values: Any) -> bool:
    return not helpers.contains_any(needles, values)


def _in(values: Any, value: Any) -> bool:
    return helpers.contains(value, values)


_PURE: dict[str, tuple[Callable[..., Any], str]] = {
    # Built-in functions; the compiler implements the operators.
    **dict.fromkeys(("and", "or"), (_operator, "aa*")),
    "not": (_operator, "a"),
    "eq": (_operator, "aa*"),
    **dict.fromkeys(("ne", "lt", "le", "gt", "ge"), (_operator, "aa")),
    "len": (builtins.length, "a"),
    "index": (builtins.index, "aa*"),
    "slice": (builtins.slice_, "aa*"),
    "print": (print_values, "a*"),
    "println": (println_values, "a*"),
    "printf": (printf, "sa*"),
    "html": (builtins.html, "a*"),
    "js": (builtins.js, "a*"),
    "urlquery": (builtins.urlquery, "a*"),
    "call": (builtins.call, "aa*"),
    # Strings
    "base64Encode": (shared.base64_encode, "s"),
    "base64Decode": (helpers.base64_decode, "s"),
    "base64URLEncode": (shared.base64_url_encode, "s"),
    "base64URLDecode": (helpers.base64_url_decode, "s"),
    "sha256Hex": (shared.sha256_hex, "s"),
    "md5sum": (shared.md5sum, "s"),
    "hmacSHA256Hex": (shared.hmac_sha256_hex, "ss"),
    "split": (helpers.split, "ss"),
    "join": (helpers.join, "sS"),
    "splitToMap": (helpers.split_to_map, "sss"),
    "trim": (shared.trim, "ss"),
    "trimPrefix": (shared.trim_prefix, "ss"),
    "trimSuffix": (shared.trim_suffix, "ss"),
    "trimSpace": (shared.trim_space, "s"),
    "toLower": (helpers.to_lower, "s"),
    "toUpper": (helpers.to_upper, "s"),
    "toTitle": (helpers.to_title, "s"),
    "replaceAll": (helpers.replace_all, "sss"),
    "regexMatch": (helpers.regex_match, "ss"),
    "regexReplaceAll": (helpers.regex_replace_all, "sss"),
    "indent": (shared.indent, "is"),
    "timestamp": (helpers.timestamp, "ss??"),
    # Parsing and encoding
    "parseBool": (helpers.parse_bool, "s"),
    "parseFloat": (helpers.parse_float, "s"),
    "parseInt": (helpers.parse_int, "s"),
    "parseUint": (helpers.parse_uint, "s"),
    "parseJSON": (helpers.parse_json, "s"),
    "parseYAML": (_parse_yaml, "s"),
    "parseCSV": (_parse_csv, "ss*"),
    "toJSON": (encode.to_json, "a"),
    "toJSONPretty": (encode.to_json_pretty, "a"),
    "toUnescapedJSON": (encode.to_unescaped_json, "a"),
    "toUnescapedJSONPretty": (encode.to_unescaped_json_pretty, "a"),
    "toYAML": (encode.yaml_of, "a"),
    "toTOML": (encode.toml_of, "a"),
    # Lists and maps
    "byKey": (helpers.by_key, "a"),
    "byTag": (shared.by_tag, "a"),
    "byPort": (shared.by_port, "a"),
    "byMeta": (shared.by_meta, "sa"),
    "sortBy": (_sort_by, "sa"),
    "contains": (helpers.contains, "aa"),
    "in": (_in, "aa"),
    "containsAll": (helpers.contains_all, "la"),
    "containsAny": (helpers.contains_any, "la"),
    "containsNone": (_none, "la"),
    "containsNotAll": (_not_all, "la"),
    "explode": (helpers.explode, "p"),
    "explodeMap": (helpers.explode_map, "m"),
    "mergeMap": (helpers.merge_map, "mm"),
    "mergeMapWithOverride": (shared.merge_map, "mm"),
    "loop": (helpers.loop, "aa?"),
    # Numbers
    **{name: (function, "aa") for name, function in helpers.ARITHMETIC.items()},
    # Host environment
    "mustEnv": (_must_env, "s"),
    "plugin": (plugin, "sa*"),
    "sockaddr": (sockaddr.evaluate, "s*"),
    # Debugging
    **{f"spew_s{name}": entry for name, entry in spew.FORMATTERS.items()},
    **{
        f"spew_{name}": (spew.to_stdout(function), kinds)
        for name, (function, kinds) in spew.FORMATTERS.items()
    },
    **{f"sprig_{name}": entry for name, entry in sprig_all.TABLE.items()},
}


def function_table(environment: Environment) -> Mapping[str, Function]:
    """Return the functions that a Go template can call, by name.

    A function that matches ``function_denylist`` is replaced by one that raises an
    error.
    """
    lookups = environment.lookups
    table = _PURE | {
        "key": (lookups.key, "s"),
        "keyExists": (lookups.key_exists, "s"),
        "keyOrDefault": (lookups.key_or_default, "ss"),
        "ls": (lookups.go_ls, "s"),
        "safeLs": (lookups.go_safe_ls, "s"),
        "tree": (lookups.go_tree, "s"),
        "safeTree": (lookups.go_safe_tree, "s"),
        "service": (lookups.service, "ss*"),
        "safeService": (lookups.go_safe_service, "ss*"),
        "connect": (lookups.connect, "ss*"),
        "services": (lookups.go_services, "s?"),
        "node": (lookups.go_node, "ss??"),
        "nodes": (lookups.nodes, "s?"),
        "datacenters": (lookups.go_datacenters, "b?"),
        "datacenterReachable": (lookups.datacenter_reachable, "s"),
        "caRoots": (lookups.ca_roots, ""),
        "caLeaf": (lookups.go_ca_leaf, "s"),
        "peerings": (lookups.peerings, "s*"),
        "partitions": (lookups.partitions, ""),
        "exportedServices": (lookups.exported_services, "s?"),
        "importedServices": (lookups.imported_services, "s?"),
        "secret": (lookups.secret, "ss*"),
        "secrets": (lookups.go_secrets, "s"),
        "pkiCert": (lookups.pki_cert, "ss*"),
        "nomadServices": (lookups.nomad_services, "s?"),
        "nomadService": (lookups.nomad_service, "aa*"),
        "nomadVar": (lookups.nomad_var, "s"),
        "nomadVarExists": (lookups.nomad_var_exists, "s"),
        "nomadVarList": (lookups.nomad_var_list, "s?"),
        "nomadVarListSafe": (lookups.nomad_var_list_safe, "s?"),
        # pyconsul extensions, also available in Jinja2
        **balancers.Balancers(lookups).go_functions(),
        "secretExists": (lookups.secret_exists, "s"),
        "secretOrDefault": (lookups.secret_or_default, "saa?"),
        "kv": (lookups.kv, "s"),
        "query": (lookups.query, "s"),
        "checks": (lookups.checks, "s?"),
        "healthState": (lookups.health_state, "s"),
        "intention": (lookups.intention, "ss"),
        "intentions": (lookups.intentions, ""),
        "event": (lookups.event, "s?"),
        "session": (lookups.session, "s"),
        "coordinate": (lookups.coordinate, "s?"),
        "agentSelf": (lookups.agent_self, ""),
        "configEntry": (lookups.config_entry, "ss"),
        "configEntries": (lookups.config_entries, "s"),
        **dict.fromkeys(("httpJSON", "http_json"), (lookups.http_json, "sa?")),
        "env": (lookups.go_env, "s"),
        "envOrDefault": (lookups.go_env, "ss"),
        "file": (lookups.file, "s"),
        "scratch": (environment.scratch, ""),
        "executeTemplate": (environment.execute_template, "sa?"),
        "writeToFile": (environment.write_to_file, "sssss*"),
    }
    for name in sprig_all.GENERATORS:
        apply, kinds = sprig_all.TABLE[name]
        table[f"sprig_{name}"] = environment.generated.stable(name, apply), kinds
    table |= {alias: table[name] for alias, name in _ALIASES.items()}
    functions: dict[str, Function] = {}
    for name, (apply, kinds) in table.items():
        if any(fnmatch.fnmatchcase(name, p) for p in environment.denied):
            apply = UnavailableFunction(f"{name} is denied by function_denylist")
        functions[name] = Function(name, cast("Callable[..., Any]", apply), kinds)
    return functions
