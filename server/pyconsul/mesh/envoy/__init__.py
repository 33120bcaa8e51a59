"""Generation of Envoy xDS resources, as the JSON form of Envoy's messages.

A proxy's configuration consists of *fragments*, each of which is a function that builds
a few xDS resources. The data that a fragment reads, such as certificates and service
instances, is recorded. This lets proxies share a fragment's result, which is rebuilt
only after that data changes.

Every filter has a typed configuration, which current Envoy versions require. No message
uses a deprecated field.
"""
