"""A secret discovery service (SDS) from which real Envoys fetch certificates."""

import contextlib
import json
import warnings
from concurrent.futures import ThreadPoolExecutor

import grpc

with warnings.catch_warnings():  # the generated code is older than the library
    warnings.simplefilter("ignore")
    from envoy.extensions.transport_sockets.tls.v3.secret_pb2 import Secret
    from envoy.service.discovery.v3.discovery_pb2 import (
        DiscoveryRequest,
        DiscoveryResponse,
    )

SERVICE = "envoy.service.secret.v3.SecretDiscoveryService"


@contextlib.contextmanager
def sds_server(cluster_name, certificates):
    """Serve ``{name: (cert_file, key_file)}``; yield the JSON of an Envoy cluster."""

    def stream_secrets(requests, context):
        for request in requests:
            if request.response_nonce:  # It acknowledges the response.
                continue
            response = DiscoveryResponse(
                version_info="1", nonce="1", type_url=request.type_url
            )
            for name in request.resource_names:
                secret = Secret(name=name)
                pair = secret.tls_certificate
                pair.certificate_chain.filename, pair.private_key.filename = (
                    certificates[name]
                )
                response.resources.add().Pack(secret)
            yield response

    method = grpc.stream_stream_rpc_method_handler(
        stream_secrets, DiscoveryRequest.FromString, DiscoveryResponse.SerializeToString
    )
    handler = grpc.method_handlers_generic_handler(SERVICE, {"StreamSecrets": method})
    with ThreadPoolExecutor(8) as pool:
        server = grpc.server(pool, [handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        address = {"socket_address": {"address": "127.0.0.1", "port_value": port}}
        endpoints = [{"lb_endpoints": [{"endpoint": {"address": address}}]}]
        cluster = {
            "name": cluster_name,
            "connect_timeout": "5s",
            "http2_protocol_options": {},
            "load_assignment": {"cluster_name": cluster_name, "endpoints": endpoints},
        }
        try:
            yield json.dumps(cluster)
        finally:
            server.stop(0).wait()
