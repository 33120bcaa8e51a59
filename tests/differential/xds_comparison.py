"""Compare Consul's xDS resources with pyconsul's.

``comparable`` removes names, certificates and order. ``INTENDED`` lists the other
differences, each of which is on the compatibility page.
"""

from __future__ import annotations

import copy
import json
import re
from typing import NamedTuple

from mesh_proxies.envoy_validation import inlined
from mesh_proxies.recorded_xds import differences, maps

from differential.xds_runs import virtual_ip

_NAMES = ("stat_prefix", "alt_stat_name", "cluster_name")
_PEM = re.compile(r"-----BEGIN [^\"]*-----(?:\\n)*")
_SANS = "match_typed_subject_alt_names"
_HTTP_OPTIONS = "typed_extension_protocol_options"
_TIMEOUT = "connect_timeout"
_HASH = re.compile(r"^[0-9a-f]{8}~")
_LOCAL_SERVER = re.compile(r"_(grpc|http)_\w+_9191$")
_FILTER_LISTS = ("filters", "http_filters")
_EXTENSIONS = ("lua", "wasm", "ext_authz")
_PATCHED_FIELDS = {"per_connection_buffer_limit_bytes", "upstream_connection_options"}


def without_certificates(resources):
    """Return resources with a placeholder for each certificate and key."""
    return json.loads(_PEM.sub("PEM", json.dumps(resources)))


def _key(value):
    return json.dumps(value, sort_keys=True)


def comparable(resources):
    """Return the resources without names, certificates and order.

    A reference to a cluster becomes the cluster's content. The remaining clusters keep
    their names, because gateways select them by SNI.
    """
    resources = inlined(without_certificates(resources))
    clusters, unused = resources["clusters"], set(resources["clusters"])

    def cluster(name):
        unused.discard(name)
        return copy.deepcopy(clusters.get(name, {"missing": name}))

    for content in clusters.values():
        del content["name"]
        if aggregate := content.pop("cluster_type", None):
            content["failover"] = aggregate["typed_config"]["clusters"]
    for content in clusters.values():
        if "failover" in content:
            content["failover"] = [cluster(name) for name in content["failover"]]
    listeners = {}
    for listener in resources["listeners"].values():
        del listener["name"]
        chains = listener.pop("filter_chains", [])
        if default := listener.pop("default_filter_chain", None):
            chains.append(default)
        for chain in chains:
            chain.get("filter_chain_match", {}).get("prefix_ranges", []).sort(key=_key)
        listener["filter_chains"] = _by(chains, "filter_chain_match")
        for item in list(maps(listener)):
            if isinstance(item.get("cluster"), str):
                item["cluster"] = cluster(item["cluster"])
            if callee := item.get("envoy_grpc"):
                callee["cluster"] = cluster(callee.pop("cluster_name"))
            for share in item.get("weighted_clusters", {}).get("clusters", ()):
                share["cluster"] = cluster(share.pop("name"))
            if table := item.get("route_config"):
                table.pop("name", None)
                for host in table.get("virtual_hosts", ()):
                    del host["name"]
                    host["domains"].sort()
                table["virtual_hosts"] = _by(table.get("virtual_hosts", ()), "domains")
            for log in item.get("access_log", ()):
                del log["name"]
        listeners[len(listeners)] = listener
    result = {
        "listeners": _by(listeners.values(), "address"),
        "clusters": {
            _LOCAL_SERVER.sub("", _HASH.sub("", name)): clusters[name]
            for name in sorted(unused)
        },
    }
    for item in maps(result):
        for name in _NAMES:
            item.pop(name, None)
        for endpoint in item.get("lb_endpoints", ()):
            if endpoint.get("health_status") == "UNHEALTHY":
                del endpoint["load_balancing_weight"]  # It has no effect.
        item.get("lb_endpoints", []).sort(key=_key)
        if item.get("thresholds") == [{}]:
            del item["thresholds"]
        for message in ("request", "response"):
            item.get(f"{message}_headers_to_add", []).sort(key=_key)
    return result


def _by(items, field):
    """Return a map from the value of a field to its item, which keeps duplicates."""
    result = {}
    for item in items:
        key = _key(item.pop(field, None))
        while key in result:
            key += "'"
        result[key] = item
    return result


INTENDED = []
"""The functions that remove an intended difference from two corresponding maps."""


def intended(function):
    INTENDED.append(function)
    return function


def _only_ours(consul, ours, field, *values):
    if field not in consul and ours.get(field) in values:
        del ours[field]


@intended
def paths_are_normalized(consul, ours, _):
    """Consul relies on its own bootstrap configuration for this."""
    _only_ours(consul, ours, "normalize_path", True)


@intended
def a_route_without_a_rewrite_keeps_its_prefix(consul, ours, _):
    """Early patches of Consul 1.22 remove it, which a later one corrected."""
    is_removed = consul.get("regex_rewrite", {}).get("substitution") == r"/\2"
    if is_removed and "prefix_rewrite" not in ours:
        del consul["regex_rewrite"]


@intended
def clusters_of_routes_are_validated(consul, ours, _):
    consul.pop("validate_clusters", None)
    ours.pop("validate_clusters", None)


@intended
def an_api_gateway_ignores_the_port_of_a_host(consul, ours, _):
    ours.pop("ignore_port_in_host_matching", None)


@intended
def principals_omit_the_only_trust_domain(consul, ours, _):
    if str(consul.get("regex")).startswith("^spiffe://TRUSTDOMAIN/"):
        consul["regex"] = consul["regex"].replace("TRUSTDOMAIN", "[^/]+")
        # A wildcard that denies also covers the certificates of agents and gateways.
        if (
            ours.get("regex") == "^spiffe://[^/]+/.*$"
            and "svc/[^/]+" in consul["regex"]
        ):
            consul["regex"] = ours["regex"]


@intended
def failover_uses_one_cluster(consul, ours, _):
    """Its targets are priorities. Through a mesh gateway, the agent picks one."""
    if not (targets := consul.get("failover")):
        return
    sockets = [target["transport_socket"]["typed_config"] for target in targets]
    accepted = [
        socket["common_tls_context"]["validation_context"][_SANS] for socket in sockets
    ]
    groups = [target["load_assignment"].get("endpoints", [{}])[0] for target in targets]
    names = [socket["sni"] for socket in sockets]
    active = names.index(ours["transport_socket"]["typed_config"]["sni"])
    consul.clear()
    consul |= targets[active]
    accepted[active][:] = {_key(san): san for sans in accepted for san in sans}.values()
    if len(ours["load_assignment"]["endpoints"]) > 1:
        consul["load_assignment"] = {
            "endpoints": [
                group | ({"priority": at} if at else {})
                for at, group in enumerate(groups)
            ],
            "policy": {"overprovisioning_factor": 100_000},
        }


@intended
def gateways_have_their_own_health(consul, ours, _):
    """Consul marks a mesh gateway as unhealthy if the service behind it is."""
    address = consul.get("endpoint", {}).get("address", {}).get("socket_address", {})
    if address.get("port_value") in (8443, 8444) and "health_status" in consul:
        consul["health_status"] = "HEALTHY"
        consul.setdefault("load_balancing_weight", 1)


@intended
def routes_of_upstreams_always_use_rds(consul, ours, _):
    if "route_config" in consul:
        _only_ours(consul, ours, "initial_fetch_timeout", "9.100s", "0s")


@intended
def empty_clusters_get_an_assignment(consul, ours, _):
    """Without one, Envoy waits 15 s before it starts."""
    if "missing" in consul and ours == {"endpoints": [{}]}:
        consul.clear()
        consul |= ours


@intended
def settings_that_consul_ignores_are_applied(consul, ours, place):
    # A resolver's timeout also applies behind a router, a splitter or an API gateway.
    routes = consul.get("routes", ())
    if routes[1:] or place.kind == "api-gateway" or "weighted_clusters" in _key(routes):
        for theirs, own in zip(routes, ours.get("routes", ()), strict=False):
            _only_ours(theirs["route"], own.get("route", {}), "timeout", "33s")
    if place.kind in ("ingress-gateway", "api-gateway") and "tracing" in consul:
        consul["tracing"] = ours.get("tracing")
    if "(?i)" + str(consul.get("regex")) == ours.get("regex"):  # CaseInsensitive
        consul["regex"] = ours["regex"]
    # An exposed path can use HTTP/2 on the port of an application that does not.
    is_exposed = '"port_value": 220' in place.path and place.key == "cluster"
    if is_exposed and _HTTP_OPTIONS not in consul:
        ours.pop(_HTTP_OPTIONS, None)
    # DialedDirectly and its timeout work for every upstream.
    if place.key == "filter_chains":
        for key in [key for key in ours if "127.0.5." in key and key not in consul]:
            del ours[key]
    is_direct = '"127.0.5.' in place.path
    if is_direct and consul.get(_TIMEOUT) == "5s" and _TIMEOUT in ours:
        del consul[_TIMEOUT], ours[_TIMEOUT]
    # A gateway's envoy_dns_discovery_type also applies to destinations.
    if '"destination.' in place.path and ours.get("type") == "STRICT_DNS":
        consul["type"] = consul["type"].replace("LOGICAL", "STRICT")
    # The connection limit also applies to connections without mTLS.
    if place.key == _key({"destination_port": 8080}) and "filters" in ours:
        _remove_filters(ours, "connection_limit")
    # The minimum version of TLS for incoming connections must be offered.
    if "cipher_suites" in ours or place.key == "tls_params":
        _only_ours(consul, ours, "tls_maximum_protocol_version", "TLSv1_3")


@intended
def external_services_need_a_dns_name(consul, ours, place):
    if place.kind == "terminating-gateway" and _SANS in consul:
        consul[_SANS] = [san for san in consul[_SANS] if san["san_type"] == "DNS"]


@intended
def virtual_ips_are_not_bound(consul, ours, place):
    """Consul gives a terminating gateway a listener with port 0 for each of them."""
    if place.key == "listeners" and place.kind == "terminating-gateway":
        for address in [key for key in consul if '"port_value": 0' in key]:
            del consul[address]


@intended
def destinations_keep_other_traffic_and_use_http2(consul, ours, place):
    """Other traffic to a destination's port still passes, and gRPC gets HTTP/2."""
    if "destination." in _key(ours.get("transport_socket", "")) or (
        "destination." in place.path and "connect_timeout" in ours
    ):
        ours.pop(_HTTP_OPTIONS, None)
    if place.key == "filter_chains":
        consul.pop(_key({"prefix_ranges": [_range(virtual_ip("bank"))]}), None)
        for key in [key for key in ours if '"destination_port": 443' in key]:
            if key not in consul:
                del ours[key]
    if place.key == _key({"destination_port": 443}):
        consul["filters"], ours["filters"] = map(_clusters_by_host, (consul, ours))
    if "listener_filters" in consul:
        consul["listener_filters"] = [
            {"name": item["name"]}
            for item in consul["listener_filters"]
            if not item["name"].endswith("http_inspector")
        ]
        ours["listener_filters"] = [
            {"name": item["name"]} for item in ours.get("listener_filters", ())
        ]


def _remove_filters(holder, *names):
    for key in holder.keys() & _FILTER_LISTS:
        if isinstance(items := holder[key], list):  # A destination has only routes.
            holder[key] = [f for f in items if f["name"].split(".")[-1] not in names]


@intended
def extensions_cover_all_traffic_except_exposed_paths(consul, ours, place):
    """Consul treats an exposed path as outbound, and does not patch inline routes."""
    if re.search(r'"port_value": 220\d0', place.path):
        _remove_filters(consul, *_EXTENSIONS)
        for field in _PATCHED_FIELDS - ours.keys():
            consul.pop(field, None)
        logs = consul.pop("access_log", ())
        if kept := [log for log in logs if "open_telemetry" not in _key(log)]:
            consul["access_log"] = kept
    if place.key == "clusters" and "local_access_log" not in consul:
        ours.pop("local_access_log", None)  # Only Consul's exposed path uses it.
    # Consul leaves the permissive port of an HTTP service unprotected.
    is_permissive = place.key == _key({"destination_port": 8080})
    if is_permissive and len(consul.get("filters", ())) == 1:
        _remove_filters(ours, "ext_authz", "rbac")
    if place.key == "route_config":
        _only_ours(consul, ours, "most_specific_header_mutations_wins", True)


@intended
def patches_skip_the_local_servers_of_extensions(consul, ours, _):
    """Consul treats the cluster that an earlier extension added as outbound."""
    if ours.get("type") in ("STATIC", "STRICT_DNS") and ": 9191" in _key(ours):
        for field in _PATCHED_FIELDS - ours.keys():
            consul.pop(field, None)


@intended
def custom_listeners_get_access_logs(consul, ours, place):
    if '"port_value": 9019' in place.path and "access_log" not in consul:
        ours.pop("access_log", None)


@intended
def required_scripts_fail_closed(consul, ours, place):
    if place.key == "default_source_code":
        wrapped = f"(function(...) {consul['inline_string']}\nend)()"
        if ours["inline_string"].startswith(wrapped):
            consul |= ours


@intended
def extensions_call_an_existing_cluster(consul, ours, place):
    """Consul omits the hash from the cluster name of a customized upstream."""
    is_call = place.key in ("envoy_grpc", "server_uri", "http_uri")
    if is_call and "missing" in consul["cluster"] and "missing" not in ours["cluster"]:
        consul["cluster"] = copy.deepcopy(ours["cluster"])


@intended
def extensions_have_explicit_defaults(consul, ours, place):
    kind = str(ours.get("@type"))
    if kind.endswith(".ExtAuthz"):
        _only_ours(consul, ours, "status_on_error", {"code": "Forbidden"})
        _only_ours(consul, ours, "bootstrap_metadata_labels_key", "labels")
        request = consul.get("http_service", {}).get("authorization_request", {})
        if "allowed_headers" in request:  # Envoy has deprecated the field there.
            consul["allowed_headers"] = request.pop("allowed_headers")
    if place.key == "envoy_grpc" and "authority" not in consul:
        del ours["authority"]
    if place.key == "server_uri":
        consul["uri"] = ours["uri"]  # Envoy uses only the cluster.
    if place.key in ("grpc_service", "server_uri"):  # 4 s is ext-authz's own Timeout.
        _only_ours(consul, ours, "timeout", "1s", "4s")
    if ours.get("type") in ("STATIC", "STRICT_DNS") and ": 9191" in _key(ours):
        consul[_TIMEOUT] = "5s"  # In Consul, it is the target's Timeout.
        _only_ours(consul, ours, "dns_lookup_family", "V4_PREFERRED")
    if "failure_policy" in ours:
        is_open = consul.pop("fail_open", False)
        consul["failure_policy"] = "FAIL_OPEN" if is_open else "FAIL_CLOSED"
    if place.key == "remote":
        pauses = {"base_interval": "1s", "max_interval": "30s"}
        default = {"num_retries": 1, "retry_back_off": pauses}
        _only_ours(consul, ours, "retry_policy", default)
    if place.key in ("http_service", "config", "vm_config"):
        text = {"@type": "type.googleapis.com/google.protobuf.StringValue", "value": ""}
        for field in [*ours]:
            _only_ours(consul, ours, field, {}, text)


def _range(address):
    return {"address_prefix": address, "prefix_len": 32}


def _clusters_by_host(chain):
    table = chain["filters"][0]["typed_config"].get("route_config", {})
    return {
        json.loads(domains)[0]: host["routes"]
        for domains, host in table.get("virtual_hosts", {}).items()
        if domains != _key(["*"])
    } or chain["filters"]


class _Place(NamedTuple):
    kind: str
    path: str = ""
    key: str = ""


def _remove_intended(consul, ours, place):
    if isinstance(consul, list) and isinstance(ours, list):
        for theirs, own in zip(consul, ours, strict=False):
            _remove_intended(theirs, own, place)
    elif isinstance(consul, dict) and isinstance(ours, dict):
        for remove in INTENDED:
            remove(consul, ours, place)
        for key in consul.keys() & ours.keys():
            below = place._replace(path=f"{place.path}.{key}", key=key)
            _remove_intended(consul[key], ours[key], below)


def _with_service_patches(setup, resources):
    """Apply the patches for a service to its clusters whose names have a prefix.

    Consul does not recognize those, such as the cluster of a customized upstream.
    """
    resources = copy.deepcopy(resources)
    for patch in maps(setup["requests"]):
        selected = patch.get("ResourceFilter", {})
        if selected.get("ResourceType") != "cluster" or "Services" not in selected:
            continue
        service = selected["Services"][0]["Name"]
        *parents, field = patch["Path"].strip("/").split("/")
        for name, holder in resources["clusters"].items():
            if re.search(rf"~(v\d\.)?{service}\.default\.", name):
                for parent in parents:
                    holder = holder.setdefault(parent, {})
                holder[field] = patch["Value"]
    return resources


def compare(setup, consul, ours):
    """Return the differences between two results of ``Datacenters.resources``."""
    result = []
    for proxy, kind in setup["proxies"].items():
        theirs = consul[proxy]
        if kind == "connect-proxy":
            theirs = _with_service_patches(setup, theirs)
        sides = comparable(theirs), comparable(ours[proxy])
        _remove_intended(*sides, _Place(kind))
        result += differences(*sides, f".{proxy}")
    return result
