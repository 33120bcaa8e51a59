"""Run the commands of the least-privilege guide."""

import pytest
from cluster import Namespaces
from typed_docs import blocks, script, typed

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
ACCESSOR = "0e2c0d8e-31a4-4d5c-8f5b-000000000002"
SECRET = "0e2c0d8e-31a4-4d5c-8f5b-000000000003"


@pytest.mark.skipif(not Namespaces.possible(), reason="needs network namespaces")
def test_the_guide_narrows_a_management_token(tmp_path):
    found = blocks("docs/how-to/secure/least-privilege.md")
    (tmp_path / "advice.hcl").write_text(found[0][1])
    acl = f'enabled = true default_policy = "deny" tokens {{ master = "{ROOT}" }}'
    done = typed(
        tmp_path,
        f"""export CONSUL_HTTP_TOKEN={ROOT} ACCESSOR={ACCESSOR}
        pyconsul agent -dev -config-file=advice.hcl -hcl='acl {{ {acl} }}' > log &
        until_ok pyconsul acl token create -accessor=$ACCESSOR -secret={SECRET} \
            -policy-name=global-management
        pyconsul kv put -token={SECRET} app/used 1
        {"".join(script(found))}
        pyconsul kv put -token={SECRET} app/used 2
        pyconsul kv put -token={SECRET} app/other 1 || echo refused
        """,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.endswith("Data written to: app/used\nrefused\n")
    assert 'key "app/used" { policy = "write" }' in (tmp_path / "web.hcl").read_text()
