"""``pyconsul acl auth-method``: create, read, update and delete auth methods."""

from __future__ import annotations

from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.errors import BadFlagError, CommandError
from pyconsul.cli.output import line, print_json
from pyconsul_client.commandline import DURATION, Flag, Flags, words

from .common import INDEXES, METHOD, NO_MERGE, acl_command, argument, field, meta, show

_WIDTH, _LISTED_WIDTH = 15, 14
_NAME = Flag("name", "Name of the auth method.")
_KUBERNETES = {
    "kubernetes-host": "Host",
    "kubernetes-ca-cert": "CACert",
    "kubernetes-service-account-jwt": "ServiceAccountJWT",
}
_CONTENT = (
    Flag("description", "Description of the auth method."),
    Flag("display-name", "Name to display in user interfaces."),
    Flag("max-token-ttl", "Lifetime of the tokens that logins create.", DURATION),
    Flag(
        "token-locality",
        "Scope of the tokens that logins create: local or global.",
        words("local", "global"),
    ),
    Flag(
        "config",
        "Type-specific configuration: a JSON string, @FILE, or - for standard input.",
    ),
    Flag("kubernetes-host", "Address of the Kubernetes API server."),
    Flag(
        "kubernetes-ca-cert",
        "CA certificate of the Kubernetes API server, as PEM or @FILE.",
    ),
    Flag(
        "kubernetes-service-account-jwt",
        "Service account JWT that can call the Kubernetes TokenReview API.",
    ),
    INDEXES,
)


def _pretty(method: Record, with_meta: bool) -> None:
    field("Name", method.get("Name"), _WIDTH)
    _fields(method, with_meta)
    line("Config:")
    config = cast("Record | None", method.get("Config"))
    print_json(config and dict(sorted(config.items())), 2)


def _fields(method: Record, with_meta: bool, indent: str = "") -> None:
    width = _LISTED_WIDTH if indent else _WIDTH
    field("Type", method.get("Type"), width, indent)
    if method.get("DisplayName"):
        field("DisplayName", method["DisplayName"], width, indent)
    field("Description", method.get("Description"), width, indent)
    if not indent and method.get("MaxTokenTTL"):
        field("MaxTokenTTL", method["MaxTokenTTL"], width, indent)
    if not indent and method.get("TokenLocality"):
        field("TokenLocality", method["TokenLocality"], width, indent)
    if with_meta:
        meta(method, width, indent)


def _config(flags: Flags, current: object, kind: object) -> object:
    if flags.text("config"):
        from pyconsul.config.json_text import JsonTextError, loads

        failing = "Error loading configuration file: "
        try:
            return loads(argument(flags.text("config"), failing))
        except JsonTextError as error:
            raise CommandError(
                f"Error parsing JSON configuration file: {error}"
            ) from None
    if kind != "kubernetes":
        return current
    config = dict(cast("Record | None", current) or {})
    for flag, name in _KUBERNETES.items():
        if flags.text(flag):
            config[name] = argument(flags.text(flag), f"Error loading -{flag}: ")
        if not config.get(name):
            raise CommandError(f"Missing required '-{flag}' flag")
    return config


def _write(flags: Flags, current: Record, at: str = "") -> int:
    method: Record = {
        "Name": flags.text("name"),
        "Type": current["Type"],
        "Description": flags.text("description") or current.get("Description", ""),
        "DisplayName": flags.text("display-name") or current.get("DisplayName", ""),
        "TokenLocality": flags.text("token-locality")
        or current.get("TokenLocality", ""),
        "Config": _config(flags, current.get("Config"), current["Type"]),
    }
    if current.get("TokenNameFormat"):
        method["TokenNameFormat"] = current["TokenNameFormat"]
    if flags.seconds("max-token-ttl"):
        method["MaxTokenTTL"] = f"{flags.seconds('max-token-ttl'):.9f}s"
    elif current.get("MaxTokenTTL"):
        method["MaxTokenTTL"] = current["MaxTokenTTL"]
    return show(flags, METHOD.write(AgentClient(flags), method, at), _pretty)


@acl_command(
    "Usage: pyconsul acl auth-method create [options] -name NAME -type TYPE\n\n"
    "  Creates an auth method, which exchanges external credentials for ACL tokens.\n\n"
    "      $ pyconsul acl auth-method create -name=ci -type=jwt -config=@ci.json",
    _NAME,
    Flag("type", "Type of the auth method: jwt, kubernetes or oidc."),
    *_CONTENT,
)
def _create(flags: Flags) -> int:
    for flag in ("type", "name"):
        if not flags.text(flag):
            raise BadFlagError(f"Missing required '-{flag}' flag", flags)
    return _write(flags, {"Type": flags.text("type")})


@acl_command(
    "Usage: pyconsul acl auth-method update [options] -name NAME\n\n"
    "  Updates the specified fields of an auth method.",
    _NAME,
    *_CONTENT,
    NO_MERGE,
)
def _update(flags: Flags) -> int:
    name = flags.text("name")
    if not name:
        raise CommandError(
            "Cannot update an auth method without specifying the -name parameter"
        )
    current = METHOD.read(AgentClient(flags), name)
    if flags.switch("no-merge"):
        current = {"Type": current["Type"]}
    return _write(flags, current, name)


def _pretty_listed(method: Record, with_meta: bool) -> None:
    line(f"{method.get('Name')}:")
    _fields(method, with_meta, "   ")


READ = METHOD.read_command("Prints an auth method.", (_NAME,), INDEXES, _pretty)
LIST = METHOD.list_command("Prints the auth methods.", (INDEXES,), _pretty_listed)
DELETE = METHOD.delete_command(
    "Deletes an auth method, its binding rules and the tokens that it created.",
    (_NAME,),
)
