"""``builtin/aws/lambda`` sends a service's requests to an AWS Lambda function.

The extension belongs to the destination, but changes the proxies that call it. Its
filter is part of the cluster, so every listener and route can stay as it is.
"""

from __future__ import annotations

import re

from pyconsul.mesh.chain_records import LAMBDA, CompiledDiscoveryChain
from pyconsul.mesh.envoy import clusters, tls
from pyconsul.mesh.envoy.addresses import address
from pyconsul.mesh.envoy.chains import cluster_name, upstream_chain
from pyconsul.mesh.envoy.extensions.arguments import check_choice, decode
from pyconsul.mesh.envoy.extensions.base import Extension
from pyconsul.mesh.envoy.inputs import Inputs, Plain, none_if_denied
from pyconsul.mesh.envoy.listeners import is_http, typed_filter
from pyconsul.mesh.envoy.settings import CONNECT_TIMEOUT, Upstream, seconds
from pyconsul.types.wire_fields import wire_name

_ARN = re.compile(
    r"arn:(?P<partition>aws(?:-[a-z]+)*):lambda:(?P<region>[a-z0-9-]{1,40})"
    r":[0-9]{12}:function:[\w.-]{1,170}(?::[\w$.-]{1,128})?",
    re.ASCII,
)
_DOMAINS = {"aws-cn": "amazonaws.com.cn"}
_HTTP = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
_KEPT = ("alt_stat_name", "circuit_breakers", "connect_timeout", "outlier_detection")


class AwsLambda(Extension, frozen=True, kw_only=True):
    """The arguments of ``builtin/aws/lambda``."""

    IS_FILTER = False

    arn: str = wire_name("ARN", "")
    payload_passthrough: bool = False
    invocation_mode: str = ""

    def validate(self) -> None:
        """Require the ARN of a function."""
        if not _ARN.fullmatch(self.arn):
            raise ValueError(
                "ARN must have the form arn:aws:lambda:REGION:ACCOUNT:function:NAME"
            )
        check_choice(
            "InvocationMode", self.invocation_mode, "", "synchronous", "asynchronous"
        )

    @property
    def directions(self) -> tuple[str, ...]:
        """None, because the service's own sidecars do not change."""
        return ()

    def cluster(self, inputs: Inputs, name: str, settings: Plain) -> Plain:
        """Return a cluster that invokes the function, with another one's limits."""
        if not (roots := inputs.system_roots()):
            inputs.report(f"cannot invoke {self.arn}: this host has no CA certificates")
            timeout = seconds(CONNECT_TIMEOUT)
            return {"@type": clusters.CLUSTER, "name": name, "connect_timeout": timeout}
        _, partition, _, region, *_ = self.arn.split(":")
        host = f"lambda.{region}.{_DOMAINS.get(partition, 'amazonaws.com')}"
        invoke = typed_filter(
            "envoy.filters.http.aws_lambda",
            "http.aws_lambda.v3.Config",
            arn=self.arn,
            payload_passthrough=self.payload_passthrough,
            invocation_mode=(self.invocation_mode or "synchronous").upper(),
            host_rewrite=host,
        )
        send = typed_filter(
            "envoy.filters.http.upstream_codec", "http.upstream_codec.v3.UpstreamCodec"
        )
        options: Plain = {
            "@type": f"type.googleapis.com/{_HTTP}",
            "explicit_http_config": {"http_protocol_options": {}},
            "http_filters": [invoke, send],
        }
        return clusters.dns_cluster(
            name,
            CONNECT_TIMEOUT,
            [{"endpoint": {"address": address(host, 443)}}],
            transport_socket=tls.server_verifying_socket(
                host, {"inline_string": roots}
            ),
            typed_extension_protocol_options={_HTTP: options},
        ) | {key: settings[key] for key in _KEPT if key in settings}


def function_of(inputs: Inputs, chain: CompiledDiscoveryChain) -> AwsLambda | None:
    """Return the function that serves a chain's own service, if it can be invoked."""
    for item in reversed(chain.envoy_extensions or ()):
        if item.name != LAMBDA:
            continue
        try:
            function = decode(AwsLambda, item.arguments, [])
            function.validate()
            if not is_http(chain.protocol):
                raise ValueError("it needs an HTTP-based protocol")
        except ValueError as error:
            inputs.report(f"{LAMBDA} of {chain.service_name} is skipped: {error}")
        else:
            return function
    return None


@none_if_denied
def upstream_clusters(inputs: Inputs, caller: str, to: Upstream) -> list[Plain]:
    """Return an upstream's clusters, of which some can invoke a function directly."""
    made = clusters.of_chain(inputs, caller, to)
    chain = upstream_chain(inputs, to)
    if not (function := function_of(inputs, chain)):
        return made
    direct = {
        cluster_name(chain, target)
        for target in (chain.targets or {}).values()
        if (target.service, target.peer) == (chain.service_name, "")
        # A terminating gateway counts as an instance, and enforces the intentions.
        and not inputs.instances(target.destination, target.datacenter)
    }
    return [
        function.cluster(inputs, one["name"], one) if one["name"] in direct else one
        for one in made
    ]
