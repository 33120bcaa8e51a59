"""Make Ansible's filters and tests available to the templates that mention them."""

from __future__ import annotations

import importlib
import os
import re
from collections.abc import Callable, Mapping
from typing import Any

from jinja2 import Environment, Undefined, pass_environment

from pyconsul_template.data.pending import Pending, propagate_pending
from pyconsul_template.functions.generated import GeneratedValues
from pyconsul_template.functions.grouping import HelperError
from pyconsul_template.jinja.functions import shared, with_aliases


def _modules(**names: str) -> Mapping[str, str]:
    return {name: module for module in names for name in names[module].split()}


FILTERS = _modules(
    addresses="""cidr_merge ipaddr ipmath ipsubnet ipv4 ipv6 ipwrap network_in_network
        network_in_usable next_nth_usable nthhost previous_nth_usable
        reduce_on_network""",
    containers="""combinations combine dict2items difference extract flatten intersect
        items2dict permutations product random rekey_on_member shuffle subelements
        symmetric_difference union unique zip zip_longest""",
    digests="b64decode b64encode checksum hash md5 password_hash sha1 to_uuid",
    documents="""from_json fromjson from_yaml from_yaml_all to_json to_nice_json
        to_nice_yaml to_yaml""",
    patterns="regex_escape regex_findall regex_replace regex_search",
    scalars="""basename bool comment commonpath dirname human_readable human_to_bytes
        log mandatory normpath path_join pow quote relpath root split splitext strftime
        ternary to_datetime type_debug urldecode urlsplit win_basename win_dirname
        win_splitdrive""",
)
"""The module in ``functions.ansible`` of each filter."""
TESTS = _modules(
    patterns="match regex search",
    predicates="""abs all any contains falsy is_abs isnan issubset issuperset nan subset
        superset truthy uri url urn version version_compare""",
)
_RANDOM = ("random", "password_hash")
_HELPER_ARGUMENTS = {"to_json": 1, "to_yaml": 1, "split": 2}
"""With this number of arguments, these names mean consul-template's functions."""
_NAME = re.compile(r"\b(ansible\.(?:builtin|legacy|utils|netcommon)\.)?(\w+)")


def register(
    environment: Environment,
    text: str,
    generated: GeneratedValues,
    denied: tuple[str, ...],
) -> None:
    """Add the filters and tests in ``text``, by their short or qualified names."""
    tables: list[tuple[Any, Mapping[str, str]]]
    tables = [(environment.filters, FILTERS), (environment.tests, TESTS)]
    for collection, name in set(_NAME.findall(text)):
        for table, modules in tables:
            if name in modules:
                function = _lazy(modules[name], name, generated)
                if name in _HELPER_ARGUMENTS and not collection:
                    function = _or_helper(name, function)
                function = _before_default(function)
                for alias, own in with_aliases({name: function}, denied).items():
                    table[collection + alias] = pass_environment(own)
            elif collection and name in table:
                table[collection + name] = table[name]


def _lazy(module: str, name: str, generated: GeneratedValues) -> Callable[..., Any]:
    """Return a proxy that imports a function on its first call."""
    function: Any = None

    def call(environment: Environment, *args: Any, **kwargs: Any) -> Any:
        nonlocal function
        if function is None:
            own = importlib.import_module(
                f"pyconsul_template.functions.ansible.{module}"
            )
            function = getattr(own, f"{name}_", None) or getattr(own, name)
            if name in _RANDOM:
                function = generated.stable(name, function)
        if name == "shuffle" and len(args) == 1 and not kwargs:
            # Caching the result would keep a copy of every version of the list.
            kwargs["seed"] = generated.stable(name, os.urandom)(16)
        if hasattr(function, "jinja_pass_arg"):
            args = environment, *args
        try:
            return function(*args, **kwargs)
        except Exception as error:
            for value in (*args, *kwargs.values()):
                if isinstance(value, Undefined | Pending) and name != "mandatory":
                    str(value)  # An undefined name raises the more helpful error.
            raise HelperError(f"{name}: {error}") from None

    return propagate_pending(call)


def _before_default(function: Callable[..., Any]) -> Callable[..., Any]:
    """Let an undefined value reach a later ``default``, as it does in Ansible."""

    def call(*args: Any, _keeps_undefined: bool = False, **kwargs: Any) -> Any:
        if _keeps_undefined and isinstance(args[1], Undefined):
            return args[1]
        return function(*args, **kwargs)

    return call


def _or_helper(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    helper = shared(())[1][name]

    def call(environment: Environment, *args: Any, **kwargs: Any) -> Any:
        if len(args) == _HELPER_ARGUMENTS[name] and not kwargs:
            return helper(*args)
        return function(environment, *args, **kwargs)

    return call
