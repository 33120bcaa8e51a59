"""The keywords of ``server`` lines, from section 5.2 of HAProxy's manual.

HAProxy accepts many keywords at runtime that then act differently than in a file. A
server with any keyword that is not listed here therefore needs a reload. A test
compares each listed keyword with a new process, and fails if one has no case.
"""

WITH_VALUE = frozenset((
    "addr", "agent-addr", "agent-inter", "agent-port", "agent-send", "alpn", "ca-file",
    "check-alpn", "check-pool-conn-name", "check-proto", "check-sni", "ciphers",
    "ciphersuites", "client-sigalgs", "cookie", "crl-file", "crt", "curves",
    "downinter", "error-limit", "fall", "fastinter", "guid", "hash-key", "id",
    "idle-ping", "init-addr", "init-state", "inter", "max-reuse", "maxconn", "maxqueue",
    "minconn", "npn", "observe", "on-error", "on-marked-down", "on-marked-up",
    "pool-conn-name", "pool-low-conn", "pool-max-conn", "pool-purge-delay", "port",
    "proto", "proxy-v2-options", "redir", "resolve-net", "resolve-opts",
    "resolve-prefer", "resolvers", "rise", "sigalgs", "slowstart", "sni", "source",
    "ssl-max-ver", "ssl-min-ver", "tcp-ut", "track", "verify", "verifyhost", "weight",
    "ws",
))  # fmt: skip
_V2 = "send-proxy-v2", "send-proxy-v2-ssl", "send-proxy-v2-ssl-cn"
CANCELS = {
    **{f"no-{n}": (n,) for n in ("check", "agent-check", "backup", "ssl", "tfo")},
    **{f"no-{n}": (n,) for n in ("send-proxy", "check-send-proxy", "check-reuse-pool")},
    **{f"no-{n}": _V2[: count + 1] for count, n in enumerate(_V2)},
    **{"stick": ("non-stick",), "ssl-reuse": ("no-ssl-reuse",)},
}
"""Keywords that only undo inherited ones. ``add server`` rejects most of them."""
_FLAGS = (
    "agent-check", "allow-0rtt", "backup", "check", "check-reuse-pool",
    "check-send-proxy", "check-sni-auto", "check-ssl", "disabled", "enabled",
    "force-tlsv12", "force-tlsv13", "no-check-sni-auto", "no-check-ssl",
    "no-renegotiate", "no-sni-auto", "no-ssl-reuse", "no-sslv3", "no-tls-tickets",
    "no-tlsv10", "no-tlsv11", "no-tlsv12", "no-tlsv13", "non-stick", "renegotiate",
    "send-proxy", *_V2, "sni-auto", "ssl", "strict-maxconn", "tfo", "tls-tickets",
)  # fmt: skip
SUPPORTED = frozenset((*WITH_VALUE, *CANCELS, *_FLAGS))
