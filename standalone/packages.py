"""Packs a tree as an archive, a .deb or an .rpm."""

from __future__ import annotations

import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from string import Template

from .architectures import of_binary
from .common import (
    COMMANDS,
    FILES,
    GLIBC_MINOR,
    PREFIX,
    PYPROJECT,
    VERSION,
    copy,
    regular_files,
    run,
    write,
)


class _Template(Template):
    delimiter = "@@"  # The shell uses $, and RPM uses %.


def archive(tree: Path, target: Path) -> Path:
    """Write a tar file of the tree, compressed according to the suffix."""
    # The link comes last, so that unpacking over an older build selects the new
    # runtime only when it is complete.
    link = tree / "runtimes/current"
    paths = [tree, *sorted(set(tree.rglob("*")) - {link}), link]
    with tempfile.NamedTemporaryFile("w") as names:
        names.writelines(f"{path.relative_to(tree.parent)}\n" for path in paths)
        names.flush()
        options = ("--owner=root:0", "--group=root:0", "--no-recursion")
        run(
            "tar",
            "-caf",
            target,
            *options,
            "-C",
            tree.parent,
            "-T",
            names.name,
            XZ_OPT="-6 -T0",
        )
    return target


def deb(tree: Path, output: Path, revision: int, *, compress: bool = True) -> Path:
    """Write a .deb into the directory ``output``, and return its path."""
    arch = of_binary(tree / "bin/pyconsul").name
    target = output / f"pyconsul_{VERSION}-{revision}_{arch}.deb"
    with _staged(tree, "lib/systemd/system") as root:
        copy(tree / "LICENSE", root / "usr/share/doc/pyconsul/copyright")
        size = sum(path.stat().st_size for path in regular_files(root)) // 1024
        control = _render("control", revision=revision, size=size, arch=arch)
        write(root / "DEBIAN/control", control)
        for name, script in _scripts(tree).items():
            write(root / "DEBIAN" / name, script, 0o755)
        compression = ("-Zxz", "-z2") if compress else ("-Znone",)
        run("dpkg-deb", "--root-owner-group", *compression, "--build", root, target)
    return target


def rpm(tree: Path, output: Path, revision: int, *, compress: bool = True) -> Path:
    """Write an .rpm into the directory ``output``, and return its path."""
    machine = of_binary(tree / "bin/pyconsul").machine
    target = output / f"pyconsul-{VERSION}-{revision}.{machine}.rpm"
    with _staged(tree, "usr/lib/systemd/system") as root:
        spec = root.with_name("pyconsul.spec")
        write(spec, _render(spec.name, revision=revision, root=root, **_scripts(tree)))
        macros = {
            "_topdir": root.parent,
            "_dbpath": root.with_name("database"),
            "_rpmdir": output,
            "_rpmfilename": target.name,
            "_binary_payload": "w2T0.xzdio" if compress else "w0.gzdio",
        }
        defines = (f"--define={name} {value}" for name, value in macros.items())
        run("rpmbuild", "-bb", f"--target={machine}-linux", *defines, spec)
    return target


@contextmanager
def _staged(tree: Path, unit_directory: str) -> Generator[Path]:
    """Yield a directory with the files that the package manager owns.

    An upgrade deletes those files, so programs run from hard links to them instead.
    """
    with tempfile.TemporaryDirectory(dir=tree.parent) as scratch:
        root = Path(scratch, "root")
        home = root / PREFIX.lstrip("/")
        home.parent.mkdir(parents=True)
        # A hard link changes a file's ctime, which makes a concurrent tar fail.
        run("cp", "-a", "--reflink=auto", tree, home)
        (home / "runtimes/current").unlink()
        (home / "runtimes").rename(home / "packaged")
        for unit in tree.glob("share/units/*.service"):
            copy(unit, root / unit_directory / unit.name)
        yield root


def _scripts(tree: Path) -> dict[str, str]:
    """Return the maintainer scripts, which understand the arguments of dpkg and RPM."""
    units = sorted(tree.glob("share/units/*.service"))
    values = {
        "runtime": (tree / "runtimes/current").readlink(),
        "sandbox": (tree / "share/units/sandbox.conf").read_text(),
        "templates": " ".join(unit.stem for unit in units if "@" in unit.name),
        "units": " ".join(unit.name for unit in units if "@" not in unit.name),
    }
    return {
        name: _render(f"{name}.sh", **values)
        for name in ("preinst", "postinst", "prerm", "postrm")
    }


def _render(name: str, **values: object) -> str:
    return _Template((FILES / name).read_text()).substitute(
        values,
        commands=" ".join(COMMANDS),
        description=PYPROJECT["project"]["description"],
        glibc=f"2.{GLIBC_MINOR}",
        prefix=PREFIX,
        version=VERSION,
    )
