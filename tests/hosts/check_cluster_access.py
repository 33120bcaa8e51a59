"""Secrets, tokens and limits are changed under traffic."""

import re

from .manual import adapted, code, maintenance, quoted

ROTATION = "secure/rotate-secrets.md"
FILES = "cat /etc/pyconsul/*.hcl /var/lib/pyconsul/serf/*.keyring 2>&1 || true"
JWT = r"""
openssl genrsa -out ci.key 2048
openssl rsa -in ci.key -pubout | jq -Rs '{JWTValidationPubKeys: [.],
    BoundAudiences: ["consul"], ClaimMappings: {sub: "app"}}' > ci.json
encode() { basenc --base64url -w 0 | tr -d =; }
claims=$(jq -n 'now | floor | {sub: "job", aud: "consul", iat: ., exp: (. + 600)}')
signed=$(echo '{"alg": "RS256"}' | encode).$(echo "$claims" | encode)
echo $signed.$(printf $signed | openssl dgst -sha256 -sign ci.key | encode) > job.jwt
"""


def rotate(dc, steps):
    return dc.run(code(ROTATION, "")[0] + steps)


def secrets(dc, names):
    return set(re.findall(f'(?:{names}) = "(.+?)"', str(dc.on_each(FILES))))


def test_rotate_the_tls_ca(dc):
    copy, restart = maintenance("Distribute changed files")
    with dc.procedure(ROTATION, "2. Replace the TLS CA and certificates") as steps:
        rotate(dc, "".join(step + copy for step in steps) + restart)
    dc.node_ids()


def test_rotate_the_management_token(dc):
    with dc.procedure(
        "secure/rotate-secrets.md", "3. Replace the management token"
    ) as (block,):
        rotate(dc, "cp shops/keep/management.token old.token\n" + block)
    dc.run("pyconsul acl token list -token-file=old.token 2>&1 | grep 'ACL not found'")


def test_rotate_the_agents_tokens(dc):
    old = secrets(dc, "agent|agent_recovery|dns")
    assert len(old) == 6
    with dc.procedure(ROTATION, "4. Replace all other tokens") as (clone, delete):
        rotate(dc, clone + maintenance("Distribute changed files")[0] + delete)
    files = str(dc.on_each(FILES))
    assert [each for each in old if each in files] == []
    dc.hosts["c2"].run(maintenance("Administer the local agent")[0])


def test_rotate_the_gossip_key(dc):
    (old,) = secrets(dc, "encrypt")
    with dc.procedure(ROTATION, "5. Replace the gossip encryption key") as (block,):
        rotate(dc, block)
        dc.distribute()
    assert old not in str(dc.on_each(FILES))


def test_rotate_the_mesh_root(dc):
    serial = "curl -s 127.0.0.1:19000/certs | jq '.certificates[0].cert_chain[0]"
    serial += ".serial_number'"
    with dc.procedure(ROTATION, "6. Replace the mesh root CA") as (block,):
        for host in dc.clients:
            host.run(f"{serial} | grep -v null > serial")
        rotate(dc, block)
        for host in dc.clients:
            host.run(f'serial() {{ {serial}; }}; eventually "serial | grep -vf serial"')
    dc.check_units()
    dc.check_doctor()


def test_renew_the_certificates(dc):
    show = "openssl x509 -noout -serial -in /etc/pyconsul/tls/cert.pem"
    before = dc.hosts["s2"].run(show)
    title = "Add machines and renew certificates"
    with dc.procedure("secure/secure-cluster.md", title) as (block,):
        dc.run(block.splitlines()[-1])
        dc.distribute()
    assert dc.hosts["s2"].run(show) != before


def test_give_each_machine_its_own_token(dc):
    title = "Give each machine its own token"
    with dc.procedure("secure/secure-cluster.md", title) as (block,):
        dc.run(adapted(block, {"web-1 web-2": "c1 c2"}))
        for host in dc.clients:
            host.write("/etc/pyconsul/tokens.hcl", dc.run(f"cat {host.name}.hcl"))
            host.run("systemctl reload pyconsul")
    dc.distribute()
    for host in dc.clients:
        assert "# Own token" in host.run("cat /etc/pyconsul/tokens.hcl")
        host.run("rm /etc/pyconsul/tokens.hcl")  # Other tests need the shared token.
    dc.distribute()


def test_create_an_application_token(dc):
    page = "secure/acls.md"
    setup = code(page, "Enable ACLs and create the bootstrap token")[1]
    with dc.procedure(page, "Create an application token") as (block,):
        output = dc.run(re.search("secret.. {.*\n", setup)[0] + block)
        dc.run(*code(page, "Use a templated policy"))
    assert output.endswith("denied\n")


def test_log_in_with_an_auth_method(dc):
    title = "Log in with an auth method"
    with dc.procedure("secure/auth-methods.md", title) as (block,):
        dc.run(JWT + block)


def test_limit_the_request_rate(dc):
    page, title = "operate/tuning.md", "Rate limiting"
    with dc.procedure("operate/tuning.md", title):
        dc.configure("limits", quoted(page, title, "limits {"), "shops/server-*")
        dc.distribute()


def test_enable_the_audit_log_and_apply_least_privilege_advice(dc):
    page = "secure/least-privilege.md"
    with dc.procedure("secure/audit-log.md", "Enable the audit log") as (audit,):
        dc.configure("audit", audit)
        with dc.procedure("secure/least-privilege.md", "Enable recording") as (advice,):
            dc.configure("advice", advice)
            dc.distribute()
            dc.restart_agents()
    dc.hosts["c1"].run("curl -s 127.0.0.1:8500/v1/agent/self")
    (search,) = code("secure/audit-log.md", "Search the log")
    dc.hosts["c1"].run(
        f"search() {{\n{search}}}; eventually 'search | grep agent/self'"
    )

    with dc.procedure(page, "Replace a token's policy") as (read, apply):
        apply = adapted(apply, {"-name=web": "-name=advised"})
        dc.run(f"""
            ACCESSOR=$(pyconsul acl token read -self -token-file=haproxy.token |
                awk '/^AccessorID/ {{ print $2 }}')
            advice() {{\n{read}}}
            eventually 'advice && grep app/ web.hcl && grep \\"web\\" web.hcl'
            {apply}
        """)
