"""Generate HAProxy configurations, and changes of their servers."""

from random import Random

from haproxy_comparison import DEFAULTS, HEAD, HTTP_CHECK
from haproxy_instances import HOSTS

OPTIONS = (
    *("check", "check", "no-check", "rise 9000", "fall 2", "port {port}"),
    *("addr 127.0.0.2", "maxconn 50", 'maxconn "17"', "minconn 19", "maxqueue 3"),
    *("weight 4", "weight 0", "disabled", "enabled", "backup", "no-backup", "ssl"),
    *("no-ssl", "sni str(a.b)", "send-proxy", "no-send-proxy", "send-proxy-v2"),
    *("no-send-proxy-v2", "agent-check agent-port {closed}", "no-agent-check"),
    *("init-addr libc,none", "resolve-prefer ipv4", "pool-max-conn 4"),
    *("pool-purge-delay 9s", "observe layer4", "on-marked-down shutdown-sessions"),
)
# A history without these needs a reload only to keep a connection open.
HARD_OPTIONS = ("cookie check", "non-stick", "no-check-ssl", "slowstart 100ms")
BALANCE = ("balance roundrobin", "balance leastconn", "# don't edit")
HARD_BALANCE = ("balance first", "balance static-rr", "no option allbackups")
HASH = "balance uri\n hash-type consistent"
COOKIE = "cookie S insert indirect dynamic\n dynamic-cookie-key k"
TABLE = "stick-table type string size 1k\n stick on req.hdr(x-client)"
SHUTDOWN = "on-marked-down shutdown-sessions"
KINDS = (
    # A setting, the options of the default-server, and how servers are identified.
    (HASH, "", "named"),
    ("", "check", "numbered"),
    (TABLE, SHUTDOWN, "named"),
    ("load-server-state-from-file global", "", "named"),
    ("", "check send-proxy-v2", "opting out"),
    (COOKIE, SHUTDOWN, "named"),
    (HASH, "check", "with id"),
    ("load-server-state-from-file global", "check", "numbered"),
    ("balance random", "", "named"),
    (f"{COOKIE}\n option persist", "", "named"),
    (TABLE, "check", "numbered"),
    ("", "", "named"),
    (COOKIE, "check", "numbered"),
)
BACKENDS = 4


class Backend:
    def __init__(self, name, kind):
        self.name, self.head, self.middle = name, "", ""
        self.setting, self.options, self.naming = kind
        self.has_http_check = False
        self.servers, self.removed = {}, {}
        """The host, port, fixed options and variable options of each server."""

    @property
    def is_sticky(self):
        return COOKIE in self.setting or TABLE in self.setting

    def text(self):
        early, late = "", ""
        for index, (key, server) in enumerate(sorted(self.servers.items())):
            host, port, options, state = server
            name = f"s{index if self.naming == 'numbered' else key}"
            options += f" id {key + 1}" * (self.naming == "with id")
            options += " no-send-proxy-v2" * (self.naming == "opting out")
            line = f" server {name} {host}:{port} {options} {state}\n"
            early, late = (early + line, late) if key < 2 else (early, late + line)
        return self.head + early + self.middle + late


class History:
    """Backends of several kinds, whose instances come, go, move and crash."""

    def __init__(self, seed, instances, closed_port):
        self.random = random = Random(seed)
        self.instances, self.is_hard = instances, seed % 5 == 4
        self.ports = {"port": instances.start(), "closed": closed_port}
        self.pool = [instances.start() for _ in range(7)]
        self.version, self.backends, names = 0, [], []
        for number in range(BACKENDS):
            kind = KINDS[(seed * BACKENDS + number) % len(KINDS)]
            self.backends.append(backend := Backend(f"b{number}", kind))
            if not number or random.random() < 0.5:
                name = f"d{number}" * (random.random() < 0.7)
                backend.head += self._section(f"defaults {name}", names * bool(name))
                backend.head += f"{DEFAULTS} option allbackups\n"
                names += [name] * bool(name)
            backend.head += self._section(f"backend {backend.name}", names)
            backend.head += f" {backend.setting}\n default-server {backend.options}\n"
            backend.has_http_check = random.random() < 0.7
            backend.head += HTTP_CHECK * backend.has_http_check
            if backend.naming != "numbered":
                backend.middle = f" default-server {self._options()}\n"
            for _ in range(2):
                self._add(backend)

    def _section(self, header, parents):
        if parents and self.random.random() < 0.4:
            header += f" from {self.random.choice(parents)}"
        setting = self.random.choice(BALANCE + HARD_BALANCE * self.is_hard)
        return f"{header}\n {setting}\n default-server {self._options()}\n"

    def _options(self):
        known = OPTIONS + HARD_OPTIONS * self.is_hard
        chosen = self.random.sample(known, self.random.randrange(3))
        return " ".join(chosen).format(**self.ports)

    def _address(self, backend):
        used = {server[1] for server in backend.servers.values()}
        hosts = [f"[{host}]" if ":" in host else host for host in HOSTS]
        hosts = hosts * 3 + ["localhost"] * self.is_hard
        ports = [port for port in self.pool if port not in used]
        return self.random.choice(hosts), self.random.choice(ports)

    def _state(self):
        return self.random.choice(["", "", "", "weight 3", "disabled", "enabled"])

    def _add(self, backend):
        used = backend.servers | backend.removed
        if keys := [key for key in range(6) if key not in used]:
            key = self.random.choice(keys)
            options = "" if backend.naming == "numbered" else self._options()
            backend.servers[key] = *self._address(backend), options, self._state()

    def crash(self):
        """Crash an instance, of which the file knows nothing yet."""
        servers = self.random.choice(self.backends).servers
        ports = [servers[key][1] for key in sorted(servers)]
        if ports := [port for port in ports if port in self.pool]:
            port = self.random.choice(ports[:2])
            self.instances.crash(port)
            self.pool[self.pool.index(port)] = self.instances.start()

    def step(self):
        random = self.random
        self.version += random.random() < 0.25
        for backend in self.backends:
            servers, returning, backend.removed = backend.servers, backend.removed, {}
            for key, server in list(servers.items()):
                chance = random.random()
                if chance < (0.2 if server[1] in self.pool else 0.7):
                    backend.removed[key] = servers.pop(key)
                elif chance > 0.9:
                    servers[key] = *self._address(backend), *server[2:]
                elif chance > 0.8:
                    servers[key] = *server[:3], self._state()
            for key, server in returning.items():
                if random.random() < 0.6 and key not in servers:
                    servers[key] = server
            for _ in range(random.choice([0, 0, 1, 3])):
                self._add(backend)

    def text(self):
        head = f"{HEAD}  timeout http-request {self.version + 60}s\n"
        return head + "".join(backend.text() for backend in self.backends)
