"""Let a real Envoy validate xDS resources, without opening any port."""

from __future__ import annotations

import copy
import json
import subprocess

from mesh_proxies.real_envoy import ENVOY
from mesh_proxies.recorded_xds import maps

_RUNTIME = {"re2.max_program_size.error_level": 1 << 20}


def inlined(resources):
    """Return listeners and clusters with their routes, secrets and endpoints."""
    resources = copy.deepcopy(resources)

    def part(kind, name):
        content = resources.get(kind, {}).get(name, {"missing": name})
        return {key: copy.deepcopy(content[key]) for key in content if key != "@type"}

    for item in maps(resources["listeners"]):
        if rds := item.pop("rds", None):
            item["route_config"] = part("routes", rds["route_config_name"])
            item |= _fetch_timeout(rds["config_source"])
        sources = item.get("tls_certificate_sds_secret_configs", ())
        if sources and all("ads" in source["sds_config"] for source in sources):
            item["tls_certificates"] = [
                part("secrets", source["name"]).get("tls_certificate")
                for source in item.pop("tls_certificate_sds_secret_configs")
            ]
        if source := item.pop("validation_context_sds_secret_config", None):
            secret = part("secrets", source["name"])
            item["validation_context"] = secret.get("validation_context")
    for name, cluster in resources["clusters"].items():
        if source := cluster.pop("eds_cluster_config", None):
            cluster["load_assignment"] = part("endpoints", name)
            cluster |= _fetch_timeout(source["eds_config"])
    return {kind: resources[kind] for kind in ("listeners", "clusters")}


def _fetch_timeout(source):
    return {key: source[key] for key in source if key == "initial_fetch_timeout"}


def validation_error(resources, folder):
    """Return why Envoy rejects a proxy's resources, or ``""``."""
    static = {kind: [*items.values()] for kind, items in inlined(resources).items()}
    for resource in (*static["listeners"], *static["clusters"]):
        del resource["@type"]
        if resource.get("type") == "EDS":
            resource["type"] = "STATIC"
    for item in maps(static):
        item.pop("initial_fetch_timeout", None)
    # Envoy reads the files that a terminating gateway's entry names.
    secrets = [*resources["secrets"].values()]
    for pair in (
        item["tls_certificate"] for item in secrets if "tls_certificate" in item
    ):
        for name in ("ca.pem", "cert.pem", "key.pem"):
            field = "private_key" if name == "key.pem" else "certificate_chain"
            (folder / name).write_text(pair[field]["inline_string"])
    layers = {"layers": [{"name": "base", "static_layer": _RUNTIME}]}
    bootstrap = {"static_resources": static, "layered_runtime": layers}
    (folder / "static.json").write_text(json.dumps(bootstrap))
    argv = [ENVOY, "--mode", "validate", "-c", "static.json", "-l", "error"]
    result = subprocess.run(
        argv, cwd=folder, capture_output=True, text=True, timeout=120, check=False
    )
    return f"Envoy rejects it: {result.stderr[-600:]}" if result.returncode else ""
