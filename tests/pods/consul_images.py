"""Images for HashiCorp's chart, with the programs that the variables name.

Each is one layer on the previous release's image, whose pyconsul is not on the PATH.
"""

import hashlib
import io
import json
import os
import shutil
import subprocess
import sysconfig
import tarfile
import tempfile
from pathlib import Path

from .bed import CACHE

VARIABLES = "CONSUL_CHART", "CONSUL_NEW", "CONSUL_K8S", "CONSUL_DATAPLANE"
CONSUL = "localhost/consul:first"
CONSUL_AGAIN = "localhost/consul:second"
"""The same build under another tag, for a comparison without pyconsul."""
K8S, DATAPLANE, VAULT = (
    f"localhost/{name}:1" for name in ("k8s", "dataplane", "vault")
)
BIN = "usr/local/bin"


def missing(part):
    """Return why a part for HashiCorp's chart cannot run, or an empty string."""
    if names := [name for name in VARIABLES if not os.environ.get(name)]:
        return f"set {', '.join(names)}"
    return (
        "install vault" if part == "consul_vault" and not shutil.which("vault") else ""
    )


def pyconsul_image():
    with tarfile.open(CACHE / "images/current.tar") as archive:
        return json.load(archive.extractfile("manifest.json"))[0]["RepoTags"][0]


def iptables():
    """Return the files with which the injected init container redirects traffic."""
    libraries = CACHE / "deb/usr/lib" / sysconfig.get_config_var("MULTIARCH")
    program = CACHE / "deb/usr/sbin/xtables-legacy-multi"
    environment = {"LD_LIBRARY_PATH": str(libraries)}
    listed = subprocess.check_output(["ldd", program], env=environment, text=True)
    needed = [Path(x) for x in listed.split() if "/libip" in x or "/libxtables" in x]
    launcher = """#!/bin/sh
export LD_LIBRARY_PATH=/opt/xt XTABLES_LIBDIR=/opt/xt XTABLES_LOCKFILE=/dev/shm/xt.lock
exec /opt/xt/xtables-legacy-multi "${0##*/}" "$@"
"""
    paths = [program, *needed, *libraries.glob("xtables/*.so")]
    return {
        **{f"opt/xt/{path.name}": path for path in paths},
        **{f"{BIN}/{name}": launcher for name in ("iptables", "ip6tables")},
    }


def import_images(*, with_vault=False):
    envoy = Path(sysconfig.get_path("purelib"), "envoy/_bin/envoy")
    consul = {
        "usr/bin/consul": Path(os.environ["CONSUL_NEW"]),
        f"{BIN}/docker-entrypoint.sh": '#!/bin/sh\nexec "$@"\n',
    }
    k8s = {f"{BIN}/consul-k8s-control-plane": Path(os.environ["CONSUL_K8S"])}
    dataplane = {
        f"{BIN}/consul-dataplane": Path(os.environ["CONSUL_DATAPLANE"]),
        f"{BIN}/envoy": envoy,
    }
    _import([CONSUL, CONSUL_AGAIN], consul, "0", None)
    _import([K8S], k8s | iptables(), "100", None)
    _import([DATAPLANE], dataplane, "100", ["consul-dataplane"])
    if with_vault:
        _import([VAULT], {f"{BIN}/vault": Path(shutil.which("vault"))}, "100", None)


def _add(archive, name, content):
    entry = tarfile.TarInfo(name)
    entry.mode, entry.size = 0o755, content.seek(0, io.SEEK_END)
    content.seek(0)
    archive.addfile(entry, content)


def _text(text):
    return io.BytesIO(text.encode())


def _import(tags, files, user, entrypoint):
    command = ["ctr", "-n", "k8s.io", "images", "import", "-"]
    with (
        tarfile.open(CACHE / "images/previous.tar") as base,
        tempfile.TemporaryFile() as layer,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL
        ) as ctr,
        tarfile.open(fileobj=ctr.stdin, mode="w|") as image,
    ):
        with tarfile.open(fileobj=layer, mode="w") as archive:
            for name, file in files.items():
                with (
                    _text(file) if isinstance(file, str) else file.open("rb") as opened
                ):
                    _add(archive, name, opened)
        layer.seek(0)
        digest = hashlib.file_digest(layer, "sha256").hexdigest()
        (manifest,) = json.load(base.extractfile("manifest.json"))
        config = json.load(base.extractfile(manifest["Config"]))
        config["rootfs"]["diff_ids"].append(f"sha256:{digest}")
        config["history"].append({})
        path = f"PATH=/{BIN}:/usr/bin"
        config["config"] = {"User": user, "Entrypoint": entrypoint, "Env": [path]}
        layers = [*manifest["Layers"], "top.tar"]
        for name in manifest["Layers"]:
            _add(image, name, base.extractfile(name))
        _add(image, "top.tar", layer)
        _add(image, "config.json", _text(json.dumps(config)))
        manifest = {"Config": "config.json", "RepoTags": tags, "Layers": layers}
        _add(image, "manifest.json", _text(json.dumps([manifest])))
    assert not ctr.returncode
