"""Every ACL policy that the manual prints is used by a test."""

import re
from pathlib import Path

from manual_policies import policies, policy
from shared_fixtures import secured_dev_agent  # noqa: F401
from typed_docs import ROOT

TOOLS = "e2e/federation/test_secured_tools.py"
REPLICATION = "unit/replicate/replicate_simulation.py"
TESTS = {
    "contrib/helm/pyconsul/README.md": ["interop/test_helm_install.py"],
    "docs/getting-started/first-cluster.md": ["e2e/docs/test_docs_first_cluster.py"]
    * 7,
    "docs/how-to/mesh/consul-k8s.md": ["interop/test_consul_k8s.py"] * 2,
    "docs/how-to/operate/automated-backups.md": ["e2e/backup/test_backup_daemon.py"],
    "docs/how-to/operate/doctor.md": ["e2e/cli/test_cli_doctor.py"],
    "docs/how-to/secure/acls.md": [
        "e2e/docs/test_docs_typed.py",
        "e2e/federation/test_datacenters_secured.py",
    ],
    "docs/how-to/secure/second-datacenter.md": ["e2e/docs/test_docs_secure_life.py"],
    "docs/how-to/tools/envconsul.md": [TOOLS],
    "docs/how-to/tools/kubernetes.md": ["pods/check_upgrade.py"],
    "docs/how-to/tools/kv-sync.md": ["e2e/replicate/test_kv_sync.py"],
    "docs/how-to/tools/replicate.md": [TOOLS, *[REPLICATION] * 2],
    "docs/how-to/tools/rollouts.md": [TOOLS] * 2,
    "docs/how-to/tools/template.md": [TOOLS],
    "docs/how-to/use/alerts.md": ["e2e/watch/test_alerts.py"],
    "docs/how-to/use/exec.md": [TOOLS] * 2,
    "docs/how-to/use/deployments.md": [
        "hosts/check_cluster_pipeline.py",
        *["hosts/check_cluster_exec.py"] * 2,
    ],
    "docs/how-to/use/external-services.md": ["e2e/cli/test_cli_external_checks.py"],
    "docs/how-to/use/integrations.md": [
        "interop/test_vault_storage.py",
        "interop/real_patroni.py",
    ],
    "docs/how-to/use/locks.md": ["deployment/manual.py"],
    "docs/how-to/use/nomad.md": ["interop/test_nomad.py"],
    "docs/how-to/use/python.md": ["e2e/docs/test_docs_python.py"],
    "docs/how-to/use/watches.md": [TOOLS],
    "docs/reference/acl-rules.md": ["e2e/docs/test_docs_policies.py"],
}
"""For each policy of a page, in order, a test that reads it from the page."""


def test_every_policy_has_a_test():
    patterns = ("*.md", "docs/**/*.md", "contrib/**/*.md")
    pages = [str(p.relative_to(ROOT)) for one in patterns for p in ROOT.glob(one)]
    counts = {page: count for page in pages if (count := len(policies(page)))}
    assert counts == {page: len(tests) for page, tests in TESTS.items()}
    for page, tests in TESTS.items():
        for test in tests:
            assert Path(page).name in (ROOT / "tests" / test).read_text(), (page, test)


def test_the_example_of_the_rule_reference(agent):
    token = agent.new_token(policy("docs/reference/acl-rules.md"))
    for method, path, body, status in (
        ("PUT", "kv/shop/a", b"1", 200),
        ("PUT", "kv/other", b"1", 403),
        ("PUT", "agent/service/register", {"Name": "web"}, 200),
        ("PUT", "agent/service/register", {"Name": "db"}, 403),
        ("GET", "operator/raft/configuration", None, 200),
    ):
        assert agent.request(method, f"/v1/{path}?token={token}", body)[0] == status


def test_the_rules_within_sentences(agent):
    def token_of(page):
        text = (ROOT / "docs/how-to" / page).read_text()
        return agent.new_token(re.search(r'`(\w+ "\w*" \{ policy [^`]*)`', text)[1])

    assert "Gauges" in agent.get(
        f"/v1/agent/metrics?token={token_of('operate/monitoring.md')}"
    )
    path = "/v1/connect/intentions/exact?source=web&destination=db"
    assert agent.put(
        f"{path}&token={token_of('mesh/intentions.md')}", {"Action": "allow"}
    )
