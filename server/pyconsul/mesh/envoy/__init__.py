"""Generate the xDS resources that configure Envoy, in the JSON form of its messages.

A proxy's configuration is built by several functions, called *fragments*. Each fragment
builds a few xDS resources, and the data that it reads (such as certificates and service
instances) is recorded. Proxies share a fragment's result, which is rebuilt only after
that data changes.

Every generated Envoy filter has a typed configuration, which current Envoy versions
require. No generated message uses a deprecated field.
"""
