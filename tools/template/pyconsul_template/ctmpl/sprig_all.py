"""The table of all sprig functions that templates can call.

The less common functions are imported on their first call.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from pyconsul_template.ctmpl import helpers
from pyconsul_template.ctmpl.sprig import TABLE as COMMON
from pyconsul_template.errors import UnavailableFunction

if TYPE_CHECKING:
    from pyconsul_template.ctmpl.functions import Entries, Environment

_TEXTS = {
    "hello": ("hello", ""),
    "abbrev": ("abbrev", "as"),
    "abbrevboth": ("abbrev_both", "aas"),
    "substr": ("substring", "aas"),
    "plural": ("plural", "ssa"),
    "initials": ("initials", "s"),
    "untitle": ("untitle", "s"),
    "snakecase": ("snake_case", "s"),
    "kebabcase": ("kebab_case", "s"),
    "camelcase": ("camel_case", "s"),
    "wrap": ("wrap", "as"),
    "wrapWith": ("wrap_with", "ass"),
    "splitn": ("split_n", "sas"),
    "seq": ("sequence", "a*"),
    "b32enc": ("base32_encode", "s"),
    "b32dec": ("base32_decode", "s"),
    "sha512sum": ("sha512", "s"),
    "adler32sum": ("adler32", "s"),
    "regexReplaceAllLiteral": ("regex_literal", "sss"),
    "regexSplit": ("regex_split", "ssa"),
    "regexQuoteMeta": ("regex_quote", "s"),
    **{
        f"{before}{name[0].upper() if before else name[0]}{name[1:]}": (function, "s")
        for before in ("", "os")
        for name, function in (
            *(("base", "path_base"), ("clean", "path_clean"), ("dir", "path_dir")),
            *(("ext", "path_ext"), ("isAbs", "is_absolute")),
        )
    },
    "urlParse": ("url_parse", "s"),
    "urlJoin": ("url_join", "a"),
}
_VALUES = {
    "addf": ("add_floats", "aa*"),
    "add1f": ("add_one_float", "a"),
    "subf": ("subtract_floats", "aa*"),
    "mulf": ("multiply_floats", "aa*"),
    "divf": ("divide_floats", "aa*"),
    "maxf": ("greatest_float", "aa*"),
    "minf": ("least_float", "aa*"),
    "ceil": ("ceiling", "a"),
    "floor": ("floor", "a"),
    "round": ("rounded", "aaa?"),
    "toDecimal": ("octal", "a"),
    "slice": ("slice_of", "aa*"),
    "chunk": ("chunks", "aa"),
    "pluck": ("pluck", "sa*"),
    "mergeOverwrite": ("merge_overwrite", "aa*"),
    "kindOf": ("kind_of", "a"),
    "kindIs": ("kind_is", "sa"),
    "typeOf": ("type_of", "a"),
    "typeIs": ("type_is", "sa"),
    "typeIsLike": ("type_is_like", "sa"),
    "env": ("environment", "s"),
    "expandenv": ("expand_environment", "s"),
    "dateInZone": ("date_in_zone", "sas"),
    "htmlDate": ("html_date", "a"),
    "htmlDateInZone": ("html_date_in_zone", "as"),
    "unixEpoch": ("unix_epoch", "a"),
    "dateModify": ("date_modify", "sa"),
    "mustDateModify": ("must_date_modify", "sa"),
    "ago": ("ago", "a"),
    "duration": ("duration", "a"),
    "durationRound": ("duration_rounded", "a"),
    "toDate": ("to_date", "ss"),
    "mustToDate": ("must_to_date", "ss"),
}
_RANDOM = {
    "randAlphaNum": ("random_alphanumeric", "i"),
    "randAlpha": ("random_letters", "i"),
    "randAscii": ("random_ascii", "i"),
    "randNumeric": ("random_digits", "i"),
    "randBytes": ("random_bytes", "i"),
    "randInt": ("random_integer", "ii"),
    "shuffle": ("shuffled", "s"),
    "uuidv4": ("random_uuid", ""),
    "derivePassword": ("derive_password", "issss"),
    "bcrypt": ("bcrypt_hash", "s"),
    "htpasswd": ("htpasswd", "ss"),
    "encryptAES": ("encrypt_aes", "ss"),
    "decryptAES": ("decrypt_aes", "ss"),
}
_CERTIFICATES = {
    "genPrivateKey": ("private_key", "s"),
    "buildCustomCert": ("custom_certificate", "ss"),
    "genCA": ("authority", "si"),
    "genCAWithKey": ("authority", "sis"),
    "genSelfSignedCert": ("self_signed", "saai"),
    "genSelfSignedCertWithKey": ("self_signed", "saais"),
    "genSignedCert": ("signed", "saaim"),
    "genSignedCertWithKey": ("signed", "saaims"),
}
GENERATORS = (*_RANDOM, *_CERTIFICATES)
"""The names of the sprig functions whose results are cached between renders.

These functions are random or slow to compute.
"""
_ALIASES = {
    "date_in_zone": "dateInZone",
    "date_modify": "dateModify",
    "must_date_modify": "mustDateModify",
    "trimall": "trimAll",
    "biggest": "max",
    **{
        f"must{name[0].upper()}{name[1:]}": name
        for name in (
            *("append", "push", "prepend", "first", "last", "rest", "initial"),
            *("reverse", "uniq", "without", "has", "slice", "compact", "chunk"),
            *("merge", "mergeOverwrite", "deepCopy", "toJson"),
            *("toPrettyJson", "toRawJson", "regexFind"),
            *("regexFindAll", "regexReplaceAll", "regexReplaceAllLiteral"),
            "regexSplit",
        )
    },
}
Entry = tuple[Callable[..., Any], str]


def _lazy(module: str, name: str) -> Callable[..., Any]:
    """Return a proxy for the function ``name`` that imports ``module`` on first use."""

    def call(*args: Any) -> Any:
        loaded = importlib.import_module(f"pyconsul_template.{module}")
        return getattr(loaded, name)(*args)

    return call


def _table() -> dict[str, Entry]:
    table: dict[str, Entry] = {
        **COMMON,
        "swapcase": (str.swapcase, "s"),
        "mustFromJson": (helpers.parse_json, "s"),
        "mustRegexMatch": (helpers.regex_match, "ss"),
        "getHostByName": (
            UnavailableFunction(
                "sprig_getHostByName is not supported, because a DNS lookup would "
                "block all templates"
            ),
            "a*",
        ),
    }
    for module, entries in (
        ("ctmpl.sprig_texts", _TEXTS),
        ("ctmpl.sprig_values", _VALUES),
        ("functions.sprig_random", _RANDOM),
        ("functions.sprig_certificates", _CERTIFICATES),
    ):
        for name, (function, kinds) in entries.items():
            table[name] = _lazy(module, function), kinds
    for alias, name in _ALIASES.items():
        table[alias] = table[name]
    return table


TABLE = _table()
"""Maps each sprig function name to its implementation and parameter types."""


def functions(environment: Environment) -> Entries:
    """Return the sprig functions of one Go template, under their prefixed names."""
    table = {f"sprig_{name}": entry for name, entry in TABLE.items()}
    for name in GENERATORS:
        apply, kinds = TABLE[name]
        table[f"sprig_{name}"] = environment.generated.stable(name, apply), kinds
    return table
