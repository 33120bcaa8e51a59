"""HAProxy's template, in several styles that must all give the same servers."""

from deployment import manual

_TEMPLATE = """\
global
    maxconn 100
    nbthread 1
    stats socket ipv4@{{ env('UNIT_IP') }}:9999
defaults
    mode http
    timeout connect 5s
    timeout client 30s
    timeout server {{ key('haproxy/timeouts/server', '30s') }}
    retry-on all-retryable-errors
    option redispatch 1
listen web
    bind {{ env('UNIT_IP') }}:8080
{% for s in service('web') %}
SERVER
{% endfor %}
backend api
STYLE
{% for s in api %}
SERVER
{% endfor %}
"""
_PLAIN = "{% set api = service('api') | list + service('canary') | list %}\n"
_SERVER = "    server {{ s.node }}-{{ s.id }} {{ s.address }}:{{ s.port }}"
STYLES = {
    "guide": _PLAIN,
    "plain": _PLAIN,
    "import": "{% from 'map.jinja' import api %}",
    "extend": "{% set api = service('api') %}"
    "{% set _ = api.extend(service('canary')) %}",
    "select": _PLAIN + "{% set api = api | selectattr('port') %}\n"
    "# Nodes: {{ api | map(attribute='node') | join(' ') }}",
}


def write(d, style):
    d.write("haproxy/map.jinja", _PLAIN)
    # The guide's line is not the default, because the previous release lacks a filter.
    server = manual.haproxy_server_line() if style == "guide" else _SERVER
    text = _TEMPLATE.replace("SERVER", server)
    d.write("haproxy/haproxy.cfg.j2", text.replace("STYLE", STYLES[style]))
