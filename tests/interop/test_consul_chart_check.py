"""``migrate.sh check``, with a stand-in for the cluster behind ``kubectl``."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

KUBECTL = shutil.which("kubectl")
pytestmark = [
    pytest.mark.interop,
    pytest.mark.skipif(not KUBECTL, reason="needs kubectl"),
]

SCRIPT = Path(__file__).parents[2] / "contrib/consul-k8s/migrate.sh"
CONTAINER = {"name": "consul", "ports": [], "readinessProbe": {}, "resources": {}}
POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "server"},
    "status": {},
    "spec": {
        "securityContext": {"fsGroup": 1000},
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "own"}}],
        "containers": [CONTAINER],
    },
}
STAND_IN = """#!/bin/bash
case "$*" in
  *--local*) KUBECONFIG=none exec "$KUBECTL" "$@" ;;
  *" create "*) tr -d '\\n' >>created && echo >>created ;;
  *" get statefulset -l"*) echo statefulset.apps/server ;;
  *.spec.replicas*) echo 3 ;;
  *volumeClaimTemplates*) echo data ;;
  *labels.app*) echo consul ;;
  *.status.phase*) echo Running ;;
  *podIP*) echo 127.0.0.1 ;;
  *"command[2]"*) echo -config-dir=/consul/config ;;
  *" get pod "*" -o json") echo "$POD" ;;
  *attr/current*) printf '%s\\0' "$CONTEXT" ;;
  *"migrate check"*) all=($STATUSES) && exit "${all[$(wc -l <created) - 1]}" ;;
  *" exec -i "*) cat >/dev/null ;;
esac
"""


@pytest.mark.parametrize(
    ("statuses", "worst", "context", "level"),
    [
        ("0 0 0", 0, "cri-containerd.apparmor.d (enforce)", None),
        ("2 0 0", 2, "system_u:system_r:container_t:s0:c12,c345", "s0:c12,c345"),
        ("2 137 2", 1, "", None),
        ("1 3 2", 3, "", None),
    ],
)
def test_every_server_is_checked_on_a_read_only_volume(
    tmp_path, statuses, worst, context, level
):
    (tmp_path / "kubectl").write_text(STAND_IN)
    (tmp_path / "kubectl").chmod(0o755)
    environment = dict.fromkeys(("NAMESPACE", "RELEASE", "PYCONSUL_IMAGE"), "own")
    environment |= {"PATH": f"{tmp_path}:{os.environ['PATH']}", "KUBECTL": KUBECTL}
    environment |= {"POD": json.dumps(POD), "STATUSES": statuses, "CONTEXT": context}
    done = subprocess.run(
        [SCRIPT, "check"], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert done.returncode == worst, done.stderr
    created = (tmp_path / "created").read_text().splitlines()
    assert len(created) == 3
    for spec in (json.loads(text)["spec"] for text in created):
        [volume] = spec["volumes"]
        assert volume["persistentVolumeClaim"] == {"claimName": "own", "readOnly": True}
        labels = {"seLinuxOptions": {"level": level}} if level else {}
        assert spec["securityContext"] == {"fsGroup": 1000} | labels
