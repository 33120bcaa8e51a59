"""Each of Consul's flags and arguments is read, is rejected, or is in the manual.

Declaring a flag is not enough. The command's function, or a function that it passes
its command line to, must name the flag.
"""

import dis
import inspect
import re
from functools import cache
from importlib import import_module
from types import CodeType

import pytest
from consul_names import inventory, listed_as_ignored

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import Command
from pyconsul.cli.commands.acl.common import RecordType, show
from pyconsul.cli.main import COMMANDS, load_command, main
from pyconsul.config.flags import Setting
from pyconsul.config.key_types import SUPPORTED
from pyconsul.config.schema import SCHEMA
from pyconsul_client.commandline import Flags

CONSUL = inventory("commands", "commands")
OPERANDS = ".operands"
LOADING_OPTIONS = ("config_files", "config_format", "dev", "hcl", "quiet")


def references(code, scope):
    """Yield the constants, globals and imported objects that a function uses."""
    module = None
    steps = [*dis.get_instructions(code)]
    for at, step in enumerate(steps):
        if isinstance(step.argval, CodeType):
            yield from references(step.argval, scope)
        elif step.opname == "LOAD_CONST":
            yield step.argval
        elif step.opname == "LOAD_GLOBAL":
            value = scope.get(step.argval)
            if inspect.ismodule(value):
                value = vars(value).get(steps[at + 1].argval)
            yield value
        elif step.opname == "IMPORT_NAME":
            module = "." * steps[at - 2].argval + step.argval
        elif step.opname == "IMPORT_FROM":
            yield vars(import_module(module, scope["__package__"])).get(step.argval)
        elif step.opname == "LOAD_ATTR" and step.argval == "operands":
            yield OPERANDS


@cache
def uses(function):
    """Return what a function refers to, if it has access to the command line."""
    code = function.__code__
    names = {*code.co_varnames, *code.co_names}
    if not names & {"flags", "_flags"} and "Flags" not in str(function.__annotations__):
        return []
    closure = [cell.cell_contents for cell in function.__closure__ or ()]
    return [*references(code, function.__globals__), *closure]


def names_read(function):
    names, seen, pending = set(), set(), [function]
    while pending:
        item = pending.pop()
        if isinstance(item, str):
            names.add(item)
        elif id(item) not in seen:
            seen.add(id(item))
            if inspect.isfunction(item):
                pending += uses(item)
            elif inspect.isclass(item):
                pending += filter(inspect.isfunction, vars(item).values())
            elif isinstance(item, RecordType):
                pending += [item.noun, RecordType.selected_id]
            elif isinstance(item, dict):
                pending += [*item, *item.values()]
            elif isinstance(item, tuple | list | frozenset):
                pending += item
    # Autopilot's flags are derived from the names of its fields.
    fields = filter(re.compile(r"([A-Z][a-z]+){2,}").fullmatch, names)
    return names | {re.sub(r"\B(?=[A-Z])", "-", name).lower() for name in fields}


def is_spelled(label, parts):
    """Return whether an f-string can build a flag's name from these constants."""
    return label in parts or any(
        label[:at] in parts and is_spelled(label[at:], parts)
        for at in range(2, len(label) - 1)
    )


def is_key_supported(key):
    """Return whether the configuration key of an agent's flag has an effect."""
    row = SCHEMA
    for name in key.split("."):
        row = row.fields[name]
    return row.support is SUPPORTED


def ignored(name, command):
    read = names_read(command.run)
    flags = {flag.label: flag for flag in command.flags()}

    def is_handled(word):
        if word.isupper():
            return OPERANDS in read
        flag = flags.get(word[1:])
        if flag is None:
            return "does not support" in command.unknown(word[1:])[1]
        if isinstance(flag, Setting) and flag.key not in LOADING_OPTIONS:
            return is_key_supported(flag.key)
        return is_spelled(flag.label, read)

    return {word for word in CONSUL[name] if not is_handled(word)}


@pytest.mark.parametrize("name", CONSUL)
def test_a_command_ignores_only_what_the_manual_lists(name, capsys):
    if name in COMMANDS:
        assert ignored(name, load_command(name)) == listed_as_ignored(name)
    else:
        assert main(name.split()) != 0
        assert "pyconsul does not support" in capsys.readouterr().err


def test_a_flag_of_an_enterprise_feature_is_rejected_with_the_reason(capsys):
    assert main(["kv", "put", "-partition=team", "a", "b"]) == 1
    assert "does not support admin partitions" in capsys.readouterr().err


def test_a_bootstrap_command_that_drops_its_file_or_a_flag_is_found():
    def without_file(flags: Flags):
        response = AgentClient(flags).put("/v1/acl/bootstrap", {}, failing="")
        return show(flags, response.record(), str)

    def without_format(flags: Flags):
        AgentClient(flags).put("/v1/acl/bootstrap", {}, flags.operands[0], failing="")

    declared = load_command("acl bootstrap").flags()
    for run, name in (without_file, "FILE"), (without_format, "-format"):
        command = Command("", run, declared, client=False)
        assert ignored("acl bootstrap", command) == {name}
