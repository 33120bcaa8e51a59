"""Each server keyword that the tool applies at runtime acts as it does in a file."""

import contextlib
import datetime
import re
import subprocess
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from haproxy_comparison import DEFAULTS, HEAD, HTTP_CHECK, Balancer
from haproxy_instances import Instances
from haproxy_process import VERSIONS
from running_agent import free_port

from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.keywords import SUPPORTED, WITH_VALUE

pytestmark = pytest.mark.interop
VERIFY = "ssl verify required ca-file {ca}"
AGENT = "agent-check agent-port {closed}"
# A case is a default-server line, and after a bar the options of each server line.
CASES = (
    *("maxconn 50", "maxconn 50 minconn 9", "maxconn 5 strict-maxconn", "maxqueue 3"),
    *("weight 9", "weight 0", "disabled", "disabled | enabled", "| id {id}"),
    *("backup", "backup | no-backup", "| cookie c{id}", "| guid g{number}-{id}"),
    *("non-stick", "non-stick | stick", "redir http://127.0.0.1", "slowstart 10ms"),
    *("hash-key addr-port", "track tracked/s", "source 127.0.0.3", "tcp-ut 1m", "tfo"),
    *("tfo | no-tfo", "max-reuse 3", "pool-max-conn 4", "pool-purge-delay 9s"),
    *("pool-low-conn 2", "pool-conn-name str(a)", "idle-ping 1m", "ws h1", "proto h2"),
    "resolvers dns resolve-prefer ipv4 resolve-net 127.0.0.0/8 init-addr libc,none",
    "resolve-opts allow-dup-ip",
    # Checks
    *("check", "check | no-check", "check inter 900ms fastinter 800ms downinter 1s"),
    *("check rise 4 fall 5", "check port {checker}", "check addr 127.0.0.2"),
    *("check init-state down rise 1", "check check-ssl check-sni a.b"),
    *("check check-ssl check-alpn http/1.1", "check check-proto h1"),
    *("check check-reuse-pool check-pool-conn-name a", "check check-send-proxy"),
    *("check check-reuse-pool | no-check-reuse-pool", "check ssl | no-check-ssl"),
    "check check-send-proxy | no-check-send-proxy",
    *("check observe layer7", "check observe layer4 error-limit 3 on-error mark-down"),
    *(
        "check on-marked-down shutdown-sessions",
        "on-marked-up shutdown-backup-sessions",
    ),
    *(AGENT, f"{AGENT} agent-addr 127.0.0.2 agent-inter 1s agent-send a"),
    f"{AGENT} | no-agent-check",
    # The PROXY protocol
    *("check send-proxy", "check send-proxy-v2", "check send-proxy port {checker}"),
    *("check send-proxy-v2-ssl", "check send-proxy-v2-ssl-cn"),
    *("check send-proxy | no-send-proxy", "check send-proxy-v2 | no-send-proxy-v2"),
    *("check send-proxy-v2 | no-send-proxy", "check send-proxy | no-send-proxy-v2"),
    "check send-proxy-v2-ssl | no-send-proxy-v2",
    "check send-proxy-v2-ssl | no-send-proxy-v2-ssl",
    "check send-proxy-v2-ssl-cn | no-send-proxy-v2-ssl-cn",
    "check send-proxy-v2 proxy-v2-options crc32c",
    # TLS
    *("check ssl", "check ssl | no-ssl", "check ssl port {checker}", "ssl allow-0rtt"),
    *("check ssl sni str(a.b)", "check ssl alpn http/1.1", "ssl alpn h2"),
    *("check ssl npn http/1.1", f"check {VERIFY}", f"{VERIFY} verifyhost localhost"),
    *(
        f"{VERIFY} verifyhost other",
        f"{VERIFY} crl-file {{crl}}",
        "check ssl crt {pem}",
    ),
    *("ssl ciphers ECDHE+AESGCM:!RSA", "ssl ciphersuites TLS_AES_128_GCM_SHA256"),
    *("ssl ssl-min-ver TLSv1.3", "ssl ssl-max-ver TLSv1.2", "ssl force-tlsv12"),
    *("ssl force-tlsv13", "ssl no-tls-tickets"),
    # HAProxy ignores some of these in default-server. The tool does not omit them.
    *("ssl | curves P-256", "ssl | sigalgs ECDSA+SHA256", "ssl | no-tlsv13"),
    *("ssl | client-sigalgs ECDSA+SHA256", "ssl | no-sslv3 no-tlsv10 no-tlsv11"),
    "ssl | no-sslv3 no-tlsv10 no-tlsv11 no-tlsv12",
    *("ssl no-tls-tickets | tls-tickets", "ssl no-ssl-reuse", "ssl no-renegotiate"),
    *("ssl no-ssl-reuse | ssl-reuse", "ssl renegotiate", "check ssl no-sni-auto"),
    *("ssl sni-auto", "check ssl check-sni-auto", "check ssl no-check-sni-auto"),
)
NOT_ADDED = {
    *("non-stick", "redir", "tcp-ut", "max-reuse", "no-check-ssl"),
    *("sni-auto", "check-sni-auto"),
}
"""HAProxy can change and remove servers with these keywords, but not add them."""
NOT_ADDED_BEFORE_3 = {"cookie", "h2"}


def keywords(case):
    words = iter(case.replace("|", "").split())
    return {(word, word in WITH_VALUE and next(words))[0] for word in words}


def test_the_tool_applies_exactly_the_keywords_that_have_a_case():
    assert set().union(*map(keywords, CASES)) == SUPPORTED


def known_keywords(program, folder):
    (folder / "empty").write_text("global\n")
    command = [program, "-dKcfg", "-q", "-c", "-f", folder / "empty"]
    text = subprocess.run(command, capture_output=True, text=True).stdout
    rows = map(str.split, text.split("\n"))
    return {row[3] for row in rows if row[:1] == ["server"] and row[3:]}


def tls_files(tls):
    """Return a CA, a client certificate with its key, and a CRL that revokes it."""
    ca, cert = Path(tls.ca_file), Path(tls.cert_file)
    pem, crl = cert.with_name("client.pem"), cert.with_name("crl.pem")
    pem.write_bytes(cert.read_bytes() + Path(tls.key_file).read_bytes())
    key = ca.with_name(f"{ca.stem}-key.pem").read_bytes()
    leaf = x509.load_pem_x509_certificate(cert.read_bytes())
    start, day = leaf.not_valid_before_utc, datetime.timedelta(days=1)
    revoked = x509.RevokedCertificateBuilder(leaf.serial_number, start).build()
    builder = x509.CertificateRevocationListBuilder(
        leaf.issuer, start, start + 9 * day, [], [revoked]
    )
    signed = builder.sign(
        serialization.load_pem_private_key(key, None), hashes.SHA256()
    )
    crl.write_bytes(signed.public_bytes(serialization.Encoding.PEM))
    return {"ca": ca, "pem": pem, "crl": crl}


@pytest.mark.parametrize("program", VERSIONS)
def test_the_manual_lists_the_other_keywords(program, tmp_path):
    page = Path(__file__).parents[3] / "docs/reference/template-load-balancers.md"
    listed = set(
        re.findall(r"`(\S+)`", page.read_text().split("are:\n\n")[1].split("\n")[0])
    )
    assert known_keywords(program, tmp_path) - SUPPORTED <= listed
    assert listed.isdisjoint(SUPPORTED)


@pytest.mark.parametrize("program", VERSIONS)
@pytest.mark.parametrize("part", range(4))
def test_a_server_acts_like_one_from_the_file(program, part, tmp_path):
    known = known_keywords(program, tmp_path)
    cases = [case for case in CASES[part::4] if keywords(case) <= known]
    assert len(cases) > len(CASES) / 4 / 2
    not_added = NOT_ADDED | (set() if "guid" in known else NOT_ADDED_BEFORE_3)
    with contextlib.closing(Instances(tmp_path)) as instances:
        first, second, third, checker = (instances.start() for _ in range(4))
        values = tls_files(instances.tls) | {"checker": checker, "closed": free_port()}
        servers = {case: {1: first, 2: second} for case in cases}

        def text():
            lines = [HEAD, "defaults\n", DEFAULTS, HTTP_CHECK, " option allbackups\n"]
            lines.append(" default-server inter 1s rise 1\n")
            lines.append(f"backend tracked\n server s 127.0.0.1:{checker} check\n")
            for number, case in enumerate(cases):
                inherited, _, own = case.partition("|")
                lines.append(
                    f"backend b{number}\n balance uri\n hash-type consistent\n"
                )
                lines.append(f" default-server {inherited.format(**values)}\n")
                lines += [
                    f" server s{n} 127.0.0.1:{port} {own.format(id=n, number=number)}\n"
                    for n, port in servers[case].items()
                ]
            return "".join(lines)

        with Balancer(program, tmp_path, instances).running(text()) as balancer:
            for case in cases:
                print(case)
                servers[case] = {1: third}
                balancer.update(text())
                before, servers[case] = text(), {1: third, 3: first}
                if not_added.isdisjoint(case.split()) or case == "non-stick | stick":
                    balancer.update(text())
                    continue
                with pytest.raises(ReloadRequiredError):
                    balancer.update(text())
                del servers[case][3]
                balancer.path.write_text(before)
            names = [f"b{number}" for number in range(len(cases))]
            with balancer.fresh() as fresh:
                for name, case in zip(names, cases, strict=True):
                    print(name, case)
                    by_key = "hash-key" in case or "id" in case.split()
                    balancer.compare_new_requests(fresh, name, by_key=by_key)
                balancer.compare_checks(fresh, names)
                balancer.compare_settings(fresh)
