"""Builds the hosts' root file system and the packages, and caches them in build/."""

import subprocess
import sys
import tempfile
import zlib
from pathlib import Path

from deployment.releases import RELEASES, ROOT

CACHE = ROOT / "build/hosts"
ROLLBACK_VERSIONS = [v for v in reversed(RELEASES) if v not in ("0.3", "0.4")]
PREVIOUS = RELEASES["0.4"]
"""The last release whose unit had a fixed data directory and a built-in sandbox."""
FIRST_IN_PLACE = "0.10"
"""The first release that can restart in place."""
_PACKAGES = "dbus iproute2 iputils-ping passwd procps sudo systemd"
_CLUSTER_PACKAGES = """
    apt bind9-dnsutils curl haproxy jq nftables openssh-client openssh-server openssl
    systemd-sysv xz-utils
"""
# These units would configure the kernel or the devices that all hosts share.
_MASKED = """
    systemd-sysctl.service systemd-binfmt.service systemd-modules-load.service
    systemd-pstore.service systemd-random-seed.service systemd-repart.service
    systemd-remount-fs.service systemd-firstboot.service systemd-udevd.service
    systemd-timesyncd.service systemd-logind.service systemd-journald-audit.socket
    proc-sys-fs-binfmt_misc.automount proc-sys-fs-binfmt_misc.mount dev-hugepages.mount
    sys-fs-fuse-connections.mount sys-kernel-config.mount sys-kernel-debug.mount
    sys-kernel-tracing.mount getty.target timers.target console-getty.service
    modprobe@.service e2scrub_reap.service
"""
_PACK = """
import sys
from pathlib import Path
from standalone.packages import deb
deb(Path(sys.argv[2]).resolve(), Path(sys.argv[1]), 1, compress=False)
"""


def debian_root(*, is_short=False):
    """Return the root. That of the short run has fewer packages, to build faster."""
    packages = _PACKAGES if is_short else _PACKAGES + _CLUSTER_PACKAGES
    name = f"debian-{zlib.crc32((packages + _MASKED).encode()):x}"
    return _cached(name, lambda root: _bootstrap(root, packages.split()))


def previous_package():
    return _released_package(PREVIOUS, "basic")


def package_of(version):
    return _released_package(RELEASES[version], "full")


def tree(variant):
    return Path("dist", variant, "pyconsul")


def package(output, checkout=ROOT, variant="basic"):
    """Pack the tree that a checkout has built as an uncompressed .deb."""
    return pack(tree(variant), output, checkout)


def pack(built, output, checkout=ROOT):
    _run(sys.executable, "-c", _PACK, output, built, cwd=checkout)
    return next(output.glob("*.deb"))


def build_tree(checkout=ROOT, variant="basic"):
    options = (f"--variant={variant}", "--formats=tree")
    _run(sys.executable, "-m", "standalone", *options, cwd=checkout)


def _cached(name, build):
    if not (CACHE / name).exists():
        print(f"Building {CACHE / name}", flush=True)
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
            Path(scratch).chmod(0o755)
            result = Path(scratch, name)
            result.mkdir()
            build(result)
            result.rename(CACHE / name)
    return CACHE / name


def _bootstrap(root, packages):
    options = ["--mode=root", "--variant=essential", f"--include={','.join(packages)}"]
    # Without this hook, the package usrmerge would install all of Perl.
    options.append("--hook-dir=/usr/share/mmdebstrap/hooks/merged-usr")
    _run("unshare", "--mount", "mmdebstrap", *options, "bookworm", root)
    for unit in _MASKED.split():
        link = root / "etc/systemd/system" / unit
        link.unlink(missing_ok=True)
        link.symlink_to("/dev/null")
    (root / "etc/machine-id").write_text("")
    (root / "etc/resolv.conf").write_text("")


def _released_package(commit, variant):
    def build(output):
        with tempfile.TemporaryDirectory() as checkout:
            _run("git", "archive", "-o", f"{checkout}/source.tar", commit)
            _run("tar", "-xf", "source.tar", cwd=checkout)
            build_tree(checkout, variant)
            package(output, checkout, variant)

    return next(_cached(f"{commit}-{variant}", build).glob("*.deb"))


def _run(*words, cwd=ROOT):
    subprocess.run(words, cwd=cwd, check=True)
