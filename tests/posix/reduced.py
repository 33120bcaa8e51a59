"""Usage: reduced.py COMMAND...

Run a command on Linux without the features that macOS lacks:

- /proc is empty. psutil reads a copy, because on macOS it works without /proc.
- Python lacks the names that typeshed omits for Darwin and Python 3.14.
- 127.0.0.1 is the only address.
- The soft limit is 256 descriptors.
- The temporary directory's path is too long for a Unix socket.
"""

import ast
import os
import resource
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

MODULES = "errno fcntl mmap os resource select signal socket time".split()  # noqa: SIM905
NAMESPACES = ["unshare", "--map-root-user", "--mount", "--net"]
SETUP = """
set -e
PATH=$PATH:/usr/sbin:/sbin
mount --rbind /proc "$REDUCED_POSIX_PROCFS"
mount -t tmpfs -o ro none /proc
ip link set lo up
ip address flush dev lo
ip address add 127.0.0.1/32 dev lo
exec "$@"
"""


def declared(statements, platform):
    """Yield the names that a stub declares for a platform."""
    system = SimpleNamespace(platform=platform, version_info=(3, 14, 99))
    for node in statements:
        match node:
            case ast.If():
                holds = eval(ast.unparse(node.test), {"sys": system})
                yield from declared(node.body if holds else node.orelse, platform)
            case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
                yield name
            case ast.AnnAssign(target=ast.Name(name)) | ast.Assign([ast.Name(name)]):
                yield name
            case ast.ImportFrom():
                yield from (alias.name for alias in node.names)


def missing_names():
    """Yield each name that only Linux has, such as ``os.memfd_create``."""
    stubs = Path(find_spec("pyright").origin).with_name("dist")
    stubs /= "dist/typeshed-fallback/stdlib"
    for module in MODULES:
        stub = stubs / ("os/__init__.pyi" if module == "os" else f"{module}.pyi")
        body = ast.parse(stub.read_text()).body
        for name in set(declared(body, "linux")) - set(declared(body, "darwin")):
            # trio and psutil need these in the place of kqueue and AF_LINK.
            if "epoll" not in name.lower() and name != "AF_PACKET":
                yield f"{module}.{name}"


def main(command):
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
    with tempfile.TemporaryDirectory(prefix="reduced-posix-") as work:
        procfs, temporary = Path(work, "procfs"), Path(work, "long-" * 16)
        procfs.mkdir()
        temporary.mkdir()
        names = Path(work, "missing-names")
        names.write_text("\n".join(missing_names()))
        environment = {
            **os.environ,
            "PYTHONPATH": str(Path(__file__).resolve().with_name("site")),
            "REDUCED_POSIX_NAMES": str(names),
            "REDUCED_POSIX_PROCFS": str(procfs),
            "TMPDIR": str(temporary),
        }
        argv = [*NAMESPACES, "sh", "-c", SETUP, "sh", *command]
        return subprocess.call(argv, env=environment)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]) if sys.argv[1:] else __doc__)
