"""The bearer tokens and identities of the ``aws-iam`` auth method.

A bearer token is a ``GetCallerIdentity`` request that the client has signed. The server
sends it to STS, which verifies the signature and names the signer. The signed headers
can carry a second request, to IAM, for the signer's path and tags.

The client writes these requests, so their targets, actions and headers are restricted
before the server sends them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import parse_qsl, urlsplit

import msgspec

from pyconsul.acl import method_config
from pyconsul.acl.bindings import IdentityAttributes
from pyconsul.types.errors import ConsulError, PermissionDeniedError

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

TYPE = "aws-iam"
FORM = "application/x-www-form-urlencoded"
SERVER_ID = "X-Consul-IAM-ServerID"
ENTITY_HEADERS = tuple(
    f"X-Consul-IAM-GetEntity-{part}" for part in ("Method", "URL", "Headers", "Body")
)

# Other names under amazonaws.com, such as those of S3 buckets, belong to customers.
_REGION = r"[a-z]{2}(?:-[a-z]+){1,2}-[0-9]{1,2}"
_DOMAIN = r"(?:amazonaws\.com(?:\.cn)?|api\.aws)"
_HOSTS = {
    "STS": re.compile(rf"sts(?:-fips)?(?:\.{_REGION})?\.{_DOMAIN}"),
    "IAM": re.compile(rf"iam(?:-fips)?(?:\.(?:{_REGION}|us-gov|global))?\.{_DOMAIN}"),
}
_PARAMETERS = {
    "STS": {"GetCallerIdentity": ()},
    "IAM": {"GetRole": ("RoleName",), "GetUser": ("UserName",)},
}
_SIGNATURE_HEADERS = frozenset(
    f"x-amz-{name}"
    for name in (
        *("algorithm", "content-sha256", "credential", "date"),
        *("security-token", "signature", "signedheaders"),
    )
)
_OWN_HEADERS = frozenset(
    ("connection", "content-length", "expect", "host", "transfer-encoding", "upgrade")
)
"""The headers that the server's HTTP client sets."""
_AUTHORIZATION = re.compile(
    r"AWS4-HMAC-SHA256 Credential=[^ ,]+, ?SignedHeaders=([a-z0-9;-]+), ?"
    r"Signature=[0-9a-f]{64}"
)
_HEADER_NAME = re.compile(r"[A-Za-z0-9-]+")
_CALLER = re.compile(
    r"arn:([a-z-]+):(?:sts::([0-9]+):assumed-role/([^/]+)/[^/]+"
    r"|iam::([0-9]+):user/(?:.*/)?([^/]+))"
)


def _list(name: str) -> Any:
    return msgspec.field(name=name, default_factory=list[str])


class IamConfig(msgspec.Struct, frozen=True):
    """The ``Config`` of an ``aws-iam`` auth method."""

    bound_arns: list[str] = _list("BoundIAMPrincipalARNs")
    has_details: bool = msgspec.field(name="EnableIAMEntityDetails", default=False)
    tags: list[str] = _list("IAMEntityTags")
    server_id: str = msgspec.field(name="ServerIDHeaderValue", default="")
    max_retries: int = msgspec.field(name="MaxRetries", default=0)
    iam_endpoint: str = msgspec.field(name="IAMEndpoint", default="")
    sts_endpoint: str = msgspec.field(name="STSEndpoint", default="")
    allowed_headers: list[str] = _list("AllowedSTSHeaderValues")


class SignedRequest(NamedTuple):
    """A POST request that is safe to send."""

    url: str
    headers: dict[str, str]
    body: bytes


class Caller(NamedTuple):
    """The IAM role or user that STS has identified."""

    partition: str
    account: str
    kind: str
    """``Role`` or ``User``."""
    name: str
    id: str


class _Token(msgspec.Struct, frozen=True):
    iam_http_request_method: str
    iam_request_url: bytes
    iam_request_headers: bytes
    iam_request_body: bytes


def read_config(given: Mapping[str, Any] | None) -> IamConfig:
    """Parse and validate an ``aws-iam`` method's config; raises ``ConsulError``."""
    config = method_config.read(given, IamConfig)
    if not config.bound_arns:
        raise ConsulError(
            "BoundIAMPrincipalARNs is required and must have at least 1 entry"
        )
    if any("*" in arn[:-1] for arn in config.bound_arns):
        raise ConsulError(
            "Only one wildcard is allowed at the end of the bound IAM principal ARN"
        )
    for used, what in (
        ("*" in "".join(config.bound_arns), "wildcards in BoundIAMPrincipalARNs"),
        (config.tags, "IAMEntityTags"),
    ):
        if used and not config.has_details:
            raise ConsulError(f"Must set EnableIAMEntityDetails=true to use {what}")
    return config


def encode_token(request: SignedRequest) -> str:
    """Return the bearer token for a signed ``GetCallerIdentity`` request."""
    url, headers = request.url.encode(), encode_headers(request.headers).encode()
    return msgspec.json.encode(_Token("POST", url, headers, request.body)).decode()


def encode_headers(headers: Mapping[str, str]) -> str:
    """Encode the headers of a signed request as a token carries them."""
    return msgspec.json.encode({k: [v] for k, v in headers.items()}).decode()


def read_token(
    text: str, config: IamConfig
) -> tuple[SignedRequest, SignedRequest | None]:
    """Return a token's requests to STS and to IAM; raises ``ConsulError``."""
    try:
        token = msgspec.json.decode(text, type=_Token)
        identity = _request(
            "STS",
            token.iam_http_request_method,
            token.iam_request_url.decode(),
            token.iam_request_headers.decode(),
            token.iam_request_body.decode(),
            config,
        )
        # Only signed headers remain, so nobody can add these to a captured request.
        parts = {
            name: identity.headers.get(name.lower(), "")
            for name in (
                *(ENTITY_HEADERS if config.has_details else ()),
                *((SERVER_ID,) if config.server_id else ()),
            )
        }
        for name, value in parts.items():
            if not value:
                option = (
                    "server-id-header-value" if name == SERVER_ID else "include-entity"
                )
                raise ValueError(f'missing header "{name}"; log in with -aws-{option}')
        if parts.get(SERVER_ID, "") != config.server_id:
            raise ValueError(f"{SERVER_ID} differs from ServerIDHeaderValue")
        if not config.has_details:
            return identity, None
        method, url, headers, body = (parts[name] for name in ENTITY_HEADERS)
        return identity, _request("IAM", method, url, headers, body, config)
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise ConsulError(f"invalid token: {error}") from None


def _request(
    service: str, method: str, url: str, headers: str, body: str, config: IamConfig
) -> SignedRequest:
    if method != "POST":
        raise ValueError(f"the {service} request must use POST")
    pairs = parse_qsl(body, True, strict_parsing=True, max_num_fields=3)
    form = dict(pairs)
    known = _PARAMETERS[service].get(form.get("Action", ""))
    if (
        known is None
        or len(form) < len(pairs)
        or form.keys() - {"Action", "Version", *known}
    ):
        actions = " or ".join(_PARAMETERS[service])
        raise ValueError(f"the {service} request must be a plain {actions}")
    endpoint = config.sts_endpoint if service == "STS" else config.iam_endpoint
    host = urlsplit(url).netloc
    is_aws = _HOSTS[service].fullmatch(host) and url.rstrip("/") == f"https://{host}"
    if not (is_aws or (endpoint and url.rstrip("/") == endpoint.rstrip("/"))):
        raise ValueError(
            f"the {service} request must be addressed to AWS or to {service}Endpoint"
        )
    signed = _signed_headers(headers, config) | {"host": host}
    return SignedRequest((endpoint or url).rstrip("/") + "/", signed, body.encode())


def _signed_headers(text: str, config: IamConfig) -> dict[str, str]:
    """Return the headers that a signature consists of or covers, in lower case."""
    decoded = msgspec.json.decode(text, type=dict[str, list[str] | str])
    allowed = _SIGNATURE_HEADERS | {name.lower() for name in config.allowed_headers}
    headers: dict[str, str] = {}
    for name, values in decoded.items():
        value = values if isinstance(values, str) else ",".join(values)
        is_text = value.isascii() and value.isprintable() and value == value.strip()
        if not (_HEADER_NAME.fullmatch(name) and is_text) or name.lower() in headers:
            raise ValueError("a header is repeated or has invalid characters")
        if name.lower().startswith("x-amz-") and name.lower() not in allowed:
            raise ValueError(f'"{name[:64]}" is not in AllowedSTSHeaderValues')
        headers[name.lower()] = value
    match = _AUTHORIZATION.fullmatch(headers.get("authorization", ""))
    if match is None:
        raise ValueError("the request has no AWS Signature Version 4")
    if headers.setdefault("content-type", FORM).partition(";")[0] != FORM:
        raise ValueError(f"the Content-Type must be {FORM}")
    kept = {"authorization", "content-type", *_SIGNATURE_HEADERS, *match[1].split(";")}
    return {k: v for k, v in headers.items() if k in kept and k not in _OWN_HEADERS}


def _result(body: bytes, action: str) -> Element:
    from xml.etree import ElementTree  # Most servers have no such auth method.

    try:
        # AWS declares no entities, whose expansion could exhaust the memory.
        text = body.decode()
        root = ElementTree.fromstring("" if "<!DOCTYPE" in text else text)
        result = root.find(f"{{*}}{action}Result")
        if result is not None and root.tag.rpartition("}")[2] == f"{action}Response":
            return result
    except ElementTree.ParseError, ValueError:
        pass
    raise ConsulError(f"the response to {action} is invalid")


def error_code(body: bytes) -> str:
    """Return the code of an error response. Its message can quote credentials."""
    match = re.search(rb"<Code>([A-Za-z.]{1,64})</Code>", body)
    return match[1].decode() if match else "no error code"


def read_caller(body: bytes) -> Caller:
    """Decode the response to ``GetCallerIdentity``; raises ``ConsulError``."""
    result = _result(body, "GetCallerIdentity")
    arn, unique_id = result.findtext("{*}Arn", ""), result.findtext("{*}UserId", "")
    match = _CALLER.fullmatch(arn)
    if match is None or not unique_id:
        raise ConsulError("only an IAM role or user can log in")
    kind, account = ("Role", match[2]) if match[2] else ("User", match[4])
    name = match[3] or match[5]
    return Caller(match[1], account, kind, name, unique_id.partition(":")[0])


def attributes(
    config: IamConfig, caller: Caller, details: bytes | None
) -> IdentityAttributes:
    """Return a caller's attributes, given IAM's response; raises ``ConsulError``."""
    path, tags = "", dict[str, str]()
    kind = caller.kind
    arn = f"arn:{caller.partition}:iam::{caller.account}:{kind.lower()}/{caller.name}"
    if details is not None:
        entity = _result(details, f"Get{kind}").find(f"{{*}}{kind}")
        # The client chose the entity, and might be allowed to read other ones.
        if entity is None or entity.findtext(f"{{*}}{kind}Id") != caller.id:
            raise ConsulError("the token's IAM request is not about its signer")
        arn, path = entity.findtext("{*}Arn", ""), entity.findtext("{*}Path", "")
        for tag in entity.iterfind("{*}Tags/{*}member"):
            tags[tag.findtext("{*}Key", "")] = tag.findtext("{*}Value", "")
    if not any(
        arn.startswith(bound[:-1]) if bound.endswith("*") else arn == bound
        for bound in config.bound_arns
    ):
        raise PermissionDeniedError(f"{arn} is not in BoundIAMPrincipalARNs")
    return _attributes(config, caller, path, tags)


def sample_attributes(config: IamConfig) -> IdentityAttributes:
    """Return every attribute that a login can have, with a placeholder value."""
    caller = Caller("x", "x", "x", "x", "x")
    return _attributes(config, caller, "x", dict.fromkeys(config.tags, "x"))


def _attributes(
    config: IamConfig, caller: Caller, path: str, tags: Mapping[str, str]
) -> IdentityAttributes:
    chosen = {name: tags.get(name, "") for name in config.tags}
    return {
        "entity_name": caller.name,
        "entity_id": caller.id,
        "account_id": caller.account,
        **({"entity_path": path, "entity_tags": chosen} if config.has_details else {}),
    }
