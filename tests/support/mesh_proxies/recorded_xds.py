"""Resources recorded from Consul 1.10.11, and what counts as equal to them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).parents[2] / "data" / "xds"
HTTP2 = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
_NEWER = (
    *("upgrade_configs", "alpn_protocols", "validate_clusters"),
    *("forward_client_cert_details", "set_current_client_cert_details"),
)
_ANY_SERVICE = "^spiffe://[^/]+/ns/default/dc/[^/]+/svc/[^/]+$"


def recorded(name: str) -> dict[str, Any]:
    """Return a scenario: settings, requests, resources by proxy."""
    scenario = json.loads((FOLDER / f"{name}.json").read_text())
    _harden(scenario.get("resources"))
    return scenario


def _harden(value: Any, denies: bool = False) -> None:
    """Add the protections that Consul 1.10 lacks to its resources."""
    if isinstance(value, list):
        for item in value:
            _harden(item, denies)
    elif isinstance(value, dict):
        if value.get("@type", "").endswith(".HttpConnectionManager"):
            value["normalize_path"] = True
        # A wildcard that denies also covers the certificates of agents and gateways.
        if denies and value.get("regex") == _ANY_SERVICE:
            value["regex"] = "^spiffe://[^/]+/.*$"
        for item in value.values():
            _harden(item, denies or value.get("action") == "DENY")


def maps(value: Any) -> Iterator[dict[str, Any]]:
    """Yield every map in a JSON value, outer ones first."""
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from maps(item)


def scenarios() -> dict[str, dict[str, Any]]:
    """Return all that one datacenter is enough for."""
    found = {path.stem: recorded(path.stem) for path in sorted(FOLDER.glob("*.json"))}
    return {name: one for name, one in found.items() if "requests_dc2" not in one}


def general(resources: Any, trust_domain: str) -> Any:
    """Return resources with placeholders for what differs from run to run."""
    text = json.dumps(resources).replace(trust_domain, "TRUSTDOMAIN")
    text = re.sub(r'"[0-9a-f]{8}~', '"HASH~', text)
    pem = r"-----BEGIN ([A-Z ]+)-----[^\"]*-----END [A-Z ]+-----(?:\\n)*"
    return json.loads(re.sub(pem, lambda m: "PEM:" + m[1], text))


def without_newer_features(resources: Any) -> Any:
    """Remove what Consul 1.10 lacks; ``make differential`` compares that with 1.20."""
    if custom := resources["listeners"].get("pub"):  # Extensions need its direction.
        custom.pop("traffic_direction", None)
    for item in maps(resources):
        for name in _NEWER:
            item.pop(name, None)
        if filters := item.get("http_filters"):
            filters[:] = [one for one in filters if "to_metadata" not in one["name"]]
        if item.pop("use_downstream_protocol_config", None):
            item["explicit_http_config"] = {"http2_protocol_options": {}}
    return resources


def canonical(value: Any) -> Any:
    """Return one spelling for what can be written in an old and in a new way."""
    if isinstance(value, list):
        return [canonical(one) for one in value]
    if not isinstance(value, dict):
        return value
    out = {
        name: canonical(one)
        for name, one in value.items()
        if name not in ("google_re2", "total_weight")
    }
    if list(out.get("typed_config", {})) == ["@type"]:  # a filter without settings
        del out["typed_config"]
    if sans := out.pop("match_typed_subject_alt_names", None):
        out["match_subject_alt_names"] = [san["matcher"] for san in sans]
    options = out.get("typed_extension_protocol_options", {}).pop(HTTP2, {})
    if "http2_protocol_options" in options.get("explicit_http_config", {}):
        explicit = options["explicit_http_config"]
        out["http2_protocol_options"] = explicit["http2_protocol_options"]
        del out["typed_extension_protocol_options"]
    if isinstance(out.get("string_match"), dict):
        for how, text in out.pop("string_match").items():
            out["safe_regex_match" if how == "safe_regex" else f"{how}_match"] = text
    return out


def differences(expected: Any, actual: Any, path: str) -> Iterator[str]:
    """Yield what differs, with the place."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key in sorted(expected.keys() | actual.keys()):
            if key not in actual:
                yield f"{path}.{key}: missing, {json.dumps(expected[key])[:200]}"
            elif key not in expected:
                yield f"{path}.{key}: unexpected, {json.dumps(actual[key])[:200]}"
            else:
                yield from differences(expected[key], actual[key], f"{path}.{key}")
    elif (
        isinstance(expected, list)
        and isinstance(actual, list)
        and len(expected) == len(actual)
    ):
        for at, (wanted, got) in enumerate(zip(expected, actual, strict=True)):
            yield from differences(wanted, got, f"{path}[{at}]")
    elif expected != actual:
        wanted, got = json.dumps(expected)[:300], json.dumps(actual)[:300]
        yield f"{path}: expected {wanted}, got {got}"
