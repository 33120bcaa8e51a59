"""The corpus. Each function starts targets, and returns their checks by name."""

import gzip

from check_corpus import servers
from check_corpus.servers import DENIED, OK, grpc_response, http, http2, listen, tls

HOSTS = """
127.0.0.1 localhost web.corpus.test web.corpus.test. api.web.corpus.test
127.0.0.1 my_app.corpus.test xn--bcher-kva.corpus.test other.corpus.test
::1 localhost
127.0.0.2 two.corpus.test
127.0.0.3 two.corpus.test
"""
WEB = "web.corpus.test"
SKIP = {"TLSSkipVerify": True}
SHORT = {"Timeout": "2s"}
H = b"HTTP/1.1 200 OK\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
GZIP = b"Content-Encoding: gzip\r\n\r\n"
GOAWAY = b"\0\0\x08\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\0"
RESPONSES = {
    "LF": b"HTTP/1.1 200 OK\n\nok\n",
    "mixed line ends": H + b"Server: nc\n\r\nok",
    "CR before CRLF": b"HTTP/1.1 200 OK\r\r\n\r\n",
    "LF and status 503": b"HTTP/1.1 503 Down\n\n",
    "LF and status 429": b"HTTP/1.1 429 Busy\n\n",
    "no reason": b"HTTP/1.1 200\r\n\r\n",
    "two spaces": b"HTTP/1.1  200  OK\r\n\r\n",
    "Latin-1 reason": b"HTTP/1.1 200 Gr\xfcn\r\n\r\n",
    "HTTP/1.2": b"HTTP/1.2 200 OK\r\n\r\n",
    "HTTP/2.0 as text": b"HTTP/2.0 200 OK\r\n\r\n",
    "RTSP": b"RTSP/1.0 200 OK\r\n\r\n",
    "status 299": b"HTTP/1.1 299 Fine\r\n\r\n",
    "status 101": b"HTTP/1.1 101 Go\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n",
    "204 with a body": b"HTTP/1.1 204 None\r\nContent-Length: 2\r\n\r\nok",
    "early hints": b"HTTP/1.1 100 Continue\n\nHTTP/1.1 103 Hints\nLink: <a>\n\n" + OK,
    "leading blank line": b"\r\n" + OK,
    "no blank line": H,
    "no status line": b"ok\n",
    "nothing": b"",
    "repeated length": H + b"Content-Length: 2\r\n" * 2 + b"\r\nok",
    "different lengths": H + b"Content-Length: 2\r\nContent-Length: 3\r\n\r\nok",
    "padded length": H + b"Content-Length:\t 002 \t\r\n\r\nok",
    "negative length": H + b"Content-Length: -1\r\n\r\nok",
    "empty length": H + b"Content-Length: \r\n\r\nok",
    "short length": H + b"Content-Length: 1\r\n\r\nok\r\n",
    "long length": H + b"Content-Length: 40\r\n\r\nok",
    "length and chunks": H
    + b"Content-Length: 2\r\n"
    + CHUNKED
    + b"1\r\na\r\n0\r\n\r\n",
    "chunks with LF": H + CHUNKED + b"2\nok\n0\n\n",
    "false chunks": H + CHUNKED + b"ok",
    "chunks in HTTP/1.0": b"HTTP/1.0 200 OK\r\n" + CHUNKED + b"ok",
    "trailers": H + CHUNKED + b"2;a=b\r\nok\r\n0\r\nX: y\r\n\r\n",
    "identity encoding": H + b"Transfer-Encoding: identity\r\n\r\nok",
    "folded header": H + b"X: a\r\n b\r\n\r\n",
    "space before colon": H + b"Content-Type : text/plain\r\n\r\n",
    "space in header name": H + b"Content Type: text/plain\r\n\r\n",
    "header without colon": H + b"healthy\r\n\r\n",
    "large header": H + b"X: " + b"x" * 200_000 + b"\r\n\r\n",
    "upgrade offer": H + b"Upgrade: h2\r\nConnection: Upgrade, close\r\n\r\nok",
    "gzip": H + GZIP + gzip.compress(b"ok"),
    "truncated gzip": H + GZIP + gzip.compress(b"ok")[:12],
    "false gzip": H + GZIP + b"ok",
    "brotli": H + b"Content-Encoding: br\r\n\r\n\x8b\0\x80ok\3",
}


def url(handle=None, context=None, host="127.0.0.1", path="/"):
    port = listen(handle or http(), context)
    return f"{'https' if context else 'http'}://{host}:{port}{path}"


def get(*args, **options):
    return {"HTTP": url(*args, **options)}


def needs(text):
    return http(lambda head: OK if text in head else DENIED)


def fails_with(text, status=403):
    failure = b"HTTP/1.1 %d No\r\n\r\n" % status
    return http(lambda head: failure if text in head else OK)


def redirect(location, status=302, required=b"", rest=b"\r\n\r\n", **options):
    def respond(head):
        if head.split()[1] != b"/":
            return OK if required in head else DENIED
        return b"HTTP/1.1 %d Moved\r\nLocation: %s" % (status, location.encode()) + rest

    return http(respond, **options)


def responses():
    return {name: get(http(data)) for name, data in RESPONSES.items()} | {
        "endless body": get(http(H + b"\r\nok", stays=True)) | SHORT,
        "silence": get(http(b"", stays=True)) | SHORT,
        "HEAD with a body": get() | {"Method": "HEAD"},
    }


def requests():
    return {
        "gzip is required": get(needs(b"Accept-Encoding: gzip")),
        "method with underscore": get(needs(b"IS_UP /")) | {"Method": "IS_UP"},
        "user in URL": get(needs(b"dXNlcjpwQHNz"), host="user:p@ss@127.0.0.1"),
        "Host": get(needs(b"Host: shop")) | {"Header": {"Host": ["shop"]}},
        "empty Host": get(needs(b"Host: 127")) | {"Header": {"Host": [""]}},
        "empty Accept": get(needs(b"*/*")) | {"Header": {"Accept": [""]}},
        "gzip fails": get(fails_with(b"gzip", 500)),
        "empty User-Agent": get(fails_with(b"Consul"))
        | {"Header": {"User-Agent": [""]}},
        "empty first Accept": get(needs(b"a/b")) | {"Header": {"Accept": ["", "a/b"]}},
        "dot segments": get(needs(b" //a/../b%2F "), path="//a/../b%2F"),
        "query without path": get(needs(b" /?a=1 "), path="?a=1#b"),
        "international name": get(needs(b"Host: xn--"), host="bücher.corpus.test"),
        "uppercase scheme": {"HTTP": url().upper()},
        "negative timeout": get() | {"Timeout": "-1s"},
    }


def redirects():
    secret = {"Header": {"Authorization": ["secret"]}}

    def to(host, context=None):
        return get(redirect(url(needs(b"secret"), context, host)), host=WEB) | secret

    other = "other.corpus.test"
    zone = f"http://[::1%25.{WEB}]:{listen(needs(b'secret'), host='::1')}/"
    detour = url(redirect(url(needs(b"secret"), host=WEB)), host=other)
    plain = redirect(url(needs(b"secret"), host=WEB))
    for_proxy = {"Header": {"Proxy-Authorization": ["secret"]}}
    public = url(http(lambda head: DENIED if b"secret" in head else OK))
    login = b"HTTP/1.1 511 Log in\r\n\r\n"
    gateway = url(http(lambda head: OK if b"secret" in head else login), host=other)
    strict = url(fails_with(b"secret"), host=other)
    post = {"Method": "POST"}
    return {
        "relative": get(redirect("a/../b", required=b" /b ")),
        "LF": get(redirect("/b", rest=b"\n\n")),
        "padded location": get(redirect(" /b  ", required=b" /b ")),
        "UTF-8": get(redirect("/ü x", required=b"/%C3%BC%20x")),
        "endless body": get(
            redirect("/b", rest=b"\r\nContent-Length: 9999\r\n\r\n", stays=True)
        ),
        "303 after POST": get(redirect("/b", 303, b"GET")) | post,
        "308 after POST": get(redirect("/b", 308, b"POST")) | post,
        "Referer is required": get(redirect("/b", required=b"Referer: http://127")),
        "Referer is rejected": get(redirect(url(fails_with(b"Referer")))),
        "proxy credentials or status 511": get(redirect(gateway)) | for_proxy,
        "proxy credentials are rejected": get(redirect(strict)) | for_proxy,
        "loop": get(redirect("/")),
        "disabled": get(redirect("/b")) | {"DisableRedirects": True},
        "credentials are rejected": get(redirect(public)) | secret,
        "credentials to HTTPS": to(WEB, tls()),
        "credentials to another port": to(WEB),
        "credentials to a subdomain": to(f"api.{WEB}"),
        "credentials to another host": to(other),
        "credentials after another host": get(redirect(detour), host=WEB) | secret,
        "credentials to an IPv6 zone": get(redirect(zone), host=WEB) | secret,
        "credentials to HTTP": get(plain, tls(), WEB) | secret,
        "credentials without host": get(
            redirect(url(needs(b"secret"), host="")), host=""
        )
        | secret,
        "proxy credentials to another host": to(other) | for_proxy,
    }


def addresses():
    hosts = ("", "localhost", WEB.upper(), "0.0.0.0", "[::]", "[::ffff:127.0.0.1]")
    hosts += ("127.1", f"{WEB}.", "my_app.corpus.test", "[127.0.0.1]")
    # Another target could get the same ephemeral port in the other address family.
    port, port6 = listen(http(), port=8004), listen(http(), host="::1", port=8006)
    listen(http(), port=80)
    places = {f"{host}:PORT": f"{host}:{port}" for host in hosts}
    for host in ("", "localhost", "[::1]", "[::]", "0.0.0.0"):
        places[f"{host}:PORT on IPv6"] = f"{host}:{port6}"
    for dead, live in ((2, 3), (3, 2)):
        both = listen(http(), host=f"127.0.0.{live}", port=8000 + live)
        servers.black_hole(f"127.0.0.{dead}", both)
        places[f"address {dead - 1} of 2 drops packets"] = f"two.corpus.test:{both}"
    for suffix in (":http", ":WWW", ":080", ":", "", ":9"):
        places[f"127.0.0.1{suffix}"] = f"127.0.0.1{suffix}"
    timeout = {"Timeout": "5s"}
    return {
        **{f"TCP {n}": {"TCP": a} | timeout for n, a in places.items()},
        **{f"HTTP {n}": {"HTTP": f"http://{a}/"} | timeout for n, a in places.items()},
        "TCP zone": {"TCP": f"[fe80::1%lo]:{(linked := listen(http(), host='::'))}"},
        "HTTP zone": {"HTTP": f"http://[fe80::1%25lo]:{linked}/"},
    }


def datagrams():
    port, port6 = servers.udp(b"ok"), servers.udp(b"ok", "::1")
    places = {f"{h}:PORT": f"{h}:{port}" for h in ("", "localhost", "0.0.0.0", "[::]")}
    places |= {
        "localhost on IPv6": f"localhost:{port6}",
        "silence": f"127.0.0.1:{servers.udp(None)}",
        "empty response": f"127.0.0.1:{servers.udp(b'')}",
        "large response": f"127.0.0.1:{servers.udp(bytes(60000))}",
        "closed port": "127.0.0.1:9",
        "closed port without host": ":9",
        "no port": "127.0.0.1",
    }
    return {name: {"UDP": place} | SHORT for name, place in places.items()}


def needs_dot(handle, otherwise, **settings):
    """Return a handler and its TLS context, which route by SNI."""
    context = tls(**settings)
    context.sni_callback = lambda sock, name, _: setattr(sock, "sni", name)
    return lambda sock: (handle if sock.sni == f"{WEB}." else otherwise)(sock), context


def encryption():
    def https(host=WEB, handle=None, **settings):
        return get(handle, tls(**settings), host)

    def only_http2(status, body=b""):
        def respond(request):
            return {":status": status if request["body"] == body else "400"}, b"ok", {}

        return https(handle=http2(respond, needs_alpn=True), alpn=["h2"])

    def tcp(host, **settings):
        return {"TCP": f"{host}:{listen(http(), tls(**settings))}", "TCPUseTLS": True}

    def dot_or(response, **options):
        return get(*needs_dot(http(), http(response, **options)), f"{WEB}.") | SKIP

    def dot_in_http2(kind, otherwise):
        serving = http2(lambda _: grpc_response())
        port = listen(*needs_dot(serving, otherwise, alpn=["h2"]))
        return {kind: f"{WEB}.:{port}", f"{kind}UseTLS": True} | SKIP

    unavailable = http2(lambda _: grpc_response(b"", status="14"))
    dotted = {"sni": f"{WEB}.", "names": [f"{WEB}."]}
    cbc = "ECDHE-ECDSA-AES128-SHA"
    return {
        "ECDSA with CBC": https(ciphers=cbc),
        "RSA with CBC": https(ciphers="ECDHE-RSA-AES256-SHA", bits=2048) | SKIP,
        "RSA key exchange": https(ciphers="AES128-SHA", bits=2048),
        "CBC with SHA-384": https(ciphers="ECDHE-ECDSA-AES256-SHA384"),
        "anonymous cipher": https(ciphers="aNULL"),
        "1024-bit key": https(bits=1024),
        "TLS 1.0": https(version="TLSv1") | SKIP,
        "TLS 1.3": https(version="TLSv1_3"),
        "IP address": https("127.0.0.1"),
        "IPv4-mapped address": https("[::ffff:127.0.0.1]"),
        "server name in brackets": https() | {"TLSServerName": "[::1]"},
        "wrong IP address": https("127.0.0.1", names=["127.0.0.2", "*.0.0.1"]),
        "no host": https("") | SKIP,
        "trailing dot": https(f"{WEB}.", sni=WEB),
        "trailing dot in certificate": https(f"{WEB}.", names=[f"{WEB}."]),
        "trailing dot in SNI": https(f"{WEB}.", **dotted),
        "trailing dot in SNI and Host": dot_or(b"HTTP/1.1 421 No\r\n\r\n"),
        "trailing dot or status 503": dot_or(b"HTTP/1.1 503 No\r\n\r\n"),
        "trailing dot or no response": dot_or(b""),
        "trailing dot or a timeout": dot_or(b"", stays=True) | SHORT,
        "trailing dot or a gRPC error": dot_in_http2("GRPC", unavailable),
        "trailing dot or no PING": dot_in_http2("H2Ping", lambda _: None),
        "trailing dot and wrong name": https(f"{WEB}.", names=["other.corpus.test"]),
        "server name": https("127.0.0.1", sni=WEB) | {"TLSServerName": WEB},
        "uppercase name": https(names=[WEB.upper()]),
        "wrong name": https(names=["other.corpus.test"]),
        "only a common name": https(names=()),
        "wildcard": https(names=["*.corpus.test"]),
        "wildcard and underscore": https("my_app.corpus.test", names=["*.corpus.test"]),
        "short wildcard": https(names=["*.test"]) | {"TLSServerName": "a.test"},
        "wildcard and two labels": https(names=["*.test"]),
        "expired": https(days=-1),
        "expired, unverified": https(days=-1) | SKIP,
        "unknown CA": https(issuer="other"),
        "no client certificate": https(mutual=True),
        "only HTTP/2": only_http2("200"),
        "only HTTP/2, POST": only_http2("200", b"a") | {"Method": "POST", "Body": "a"},
        "only HTTP/2, status 503": only_http2("503"),
        "HTTP/2 is only advertised": https(alpn=["h2"]),
        "plain port": {"HTTP": f"https://{WEB}:{listen(lambda s: s.sendall(OK))}/"},
        "TCP with CBC": tcp(WEB, ciphers=cbc),
        "TCP with trailing dot in SNI": tcp(f"{WEB}.", **dotted),
        "TCP without host": tcp("") | SKIP,
        "TCP with wrong name": tcp("other.corpus.test"),
    }


def grpc(respond=lambda _: grpc_response(), context=None, host="127.0.0.1", name=""):
    port = listen(http2(respond), context)
    return {"GRPC": f"{host}:{port}{name}", "GRPCUseTLS": bool(context)}


def calls():
    def fixed(*args, **options):
        return grpc(lambda _: grpc_response(*args, **options))

    def only(field, text):
        return lambda request: grpc_response(
            status="0" if text in request[field] else "5"
        )

    serving = http2(lambda _: grpc_response())
    listen(serving, host="socket")
    listen(serving, host="\0abstract")
    listen(serving, port=443)
    packed = gzip.compress(servers.SERVING[5:])
    packed = b"\1" + len(packed).to_bytes(4) + packed
    named = grpc(only(":authority", WEB), tls(alpn=["h2"]))
    return {
        "serving": grpc(),
        "no host": grpc(host=""),
        "no port": {"GRPC": "127.0.0.1"},
        "Unix socket": {"GRPC": "unix:socket"},
        "abstract socket": {"GRPC": "unix-abstract:abstract"},
        "dns scheme": grpc(host="dns:localhost"),
        "service with slash": grpc(only("body", b"a/b"), name="/a/b"),
        "not serving": fixed(b"\0\0\0\0\2\x08\2"),
        "unimplemented": fixed(b"", status="12"),
        "unknown field": fixed(b"\0\0\0\0\4\x08\1\x10\7"),
        "gzip": fixed(packed, {"grpc-encoding": "gzip"}),
        "Connection header": fixed(headers={"connection": "keep-alive"}),
        "graceful GOAWAY": grpc(lambda _: (*grpc_response(), GOAWAY)),
        "TLS without ALPN": grpc(context=tls()),
        "TLS with 1024-bit key": grpc(context=tls(alpn=["h2"], bits=1024)),
        "routed by server name": named | {"TLSServerName": WEB},
        "HTTP/1 server": {"GRPC": f"127.0.0.1:{listen(http())}"},
    }


def pings():
    def ping(host, context=None, handle=None):
        port = listen(handle or http2(None), context)
        return {"H2PING": f"{host}:{port}", "H2PingUseTLS": bool(context)}

    return {
        "plain": ping("127.0.0.1"),
        "no host": ping(""),
        "TLS": ping(WEB, tls(alpn=["h2"])),
        "TLS without ALPN": ping(WEB, tls()),
        "CBC": ping(WEB, tls(alpn=["h2"], ciphers="ECDHE-ECDSA-AES128-SHA")),
        "unknown CA": ping(WEB, tls(alpn=["h2"], issuer="other")),
        "HTTP/1 server": ping(WEB, handle=http()) | SHORT,
    }


def gateways():
    """A default site or a login page keeps responding while the target is down."""
    site, post = http(is_gateway=True), {"Method": "POST"}
    dotted = {"TLSServerName": f"{WEB}."}

    def by_sni(application, default):
        context = tls(alpn=["h2"] * (default is not site))
        context.sni_callback = lambda sock, name, _: setattr(sock, "sni", name)
        return lambda s: (application if s.sni == WEB else default)(s), context

    def passthrough():
        port, default = listen(http(), tls()), listen(site, tls(), is_gateway=True)
        if servers.outage.is_set():
            servers.stop(port)
        return listen(servers.passthrough(WEB, port, default), is_gateway=True)

    def login(name, rejection=b""):
        def respond(head):
            if b"secret" not in head:
                return b"HTTP/1.1 302 Found\r\nLocation: %s\r\n\r\n" % page
            return rejection if rejection and servers.outage.is_set() else OK

        page = url(site).encode()
        return get(redirect(url(http(respond)))) | {"Header": {name: ["secret"]}}

    def demands_http2(status):
        context = tls(alpn=["h2"])
        new = http2(lambda _: ({":status": "200"}, b"ok", {}))
        old = http(b"HTTP/1.1 %d No\r\n\r\n" % status)
        return get(lambda s: (new if s.selected_alpn_protocol() else old)(s), context)

    def by_authority(failure):
        def respond(request):
            is_down = servers.outage.is_set() and request[":authority"] == WEB
            return failure if is_down else grpc_response()

        port = listen(http2(respond, is_gateway=True), tls(alpn=["h2"]))
        return {"GRPC": f"127.0.0.1:{port}", "GRPCUseTLS": True, "TLSServerName": WEB}

    calls = (http2(lambda _: grpc_response(), is_gateway=each) for each in (0, 1))
    return {
        "default site": get(*by_sni(http(), site)) | dotted,
        "default gRPC site": {"GRPC": f"127.0.0.1:{listen(*by_sni(*calls))}"}
        | {"GRPCUseTLS": True}
        | dotted,
        "passthrough": {"HTTP": f"https://127.0.0.1:{passthrough()}/"} | dotted,
        "TCP passthrough": {"TCP": f"127.0.0.1:{passthrough()}", "TCPUseTLS": True}
        | dotted,
        "login page": login("Authorization"),
        "login page for a cookie": login("Cookie"),
        "login page or status 403": login("Authorization", DENIED),
        "default backend": by_authority(grpc_response(servers.NOT_SERVING)),
        "default backend or an error": by_authority(grpc_response(b"", status="14")),
        **{f"HTTP/2 after {n}": demands_http2(n) for n in (403, 503, 505)},
        **{
            f"POST, HTTP/2 after {n}": demands_http2(n) | post
            for n in (403, 421, 426, 464, 505)
        },
        "POST, gzip is required": get(needs(b"gzip")) | post,
    }


def proxied():
    """Only the proxies can resolve these names."""
    host = "web.proxied.test"
    other = url(needs(b"secret"), host="other.proxied.test")  # The proxy passes it on.
    return {
        "HTTP": get(host=host),
        "HTTP, status 403": get(http(DENIED), host=host),
        "HTTPS": get(None, tls(), host),
        "HTTPS with wrong name": get(None, tls(), "other.proxied.test"),
        "trailing dot in SNI": get(None, tls(sni=f"{host}."), f"{host}.") | SKIP,
        "proxy credentials after a redirect": get(redirect(other), host=host)
        | {"Header": {"Proxy-Authorization": ["secret"]}},
        "LF after CONNECT": get(None, tls(), "lf.proxied.test") | SKIP | SHORT,
        "client certificate": get(None, tls(mutual=True), host),
        "gRPC": grpc(host=host) | SHORT,
    }


def agents():
    """Yield each agent's proxy, its settings, and its checks by group."""
    groups = responses, requests, redirects, addresses, datagrams, encryption, gateways
    direct = {group.__name__: group() for group in groups}
    yield "", {}, direct | {"gRPC": calls(), "HTTP/2 ping": pings()}
    own = servers.certificate("agent.pem")
    settings = {"ca_file": "ca.pem", "cert_file": own, "key_file": own}
    for scheme, port in (
        ("http", listen(servers.http_proxy)),
        ("https", listen(servers.http_proxy, tls())),
        ("socks5", listen(servers.socks_proxy)),
    ):
        yield (
            f"{scheme}://user:p%40ss@127.0.0.1:{port}",
            settings | {"enable_agent_tls_for_checks": True},
            {f"{scheme} proxy": proxied()},
        )
