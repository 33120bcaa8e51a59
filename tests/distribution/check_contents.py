"""The build is complete, pinned and small."""

import re
import subprocess

import pytest
from packaging.requirements import Requirement
from scale import soak_only
from standalone import inputs
from standalone.architectures import AMD64, ARCHITECTURES
from standalone.common import ROOT, BuildError

from .roots import DIST, MOUNT, archive, with_each_libc, without_glibc

PYTHON = f"'{MOUNT}/runtimes/current/bin/python3-launcher'"
IMPORT_EVERYTHING = """
import ctypes, importlib, pathlib, site, sys

for library in pathlib.Path(sys.prefix).rglob("*.so"):
    ctypes.CDLL(library)
packages = pathlib.Path(site.getsitepackages()[0])
for path in packages.glob("pyconsul*/**/[a-z]*.py"):
    if "windows" not in path.name:
        parts = path.relative_to(packages).with_suffix("").parts
        try:
            importlib.import_module(".".join(parts))
        except ModuleNotFoundError as error:
            print(error.name)
"""


def missing_modules(root):
    root.path("imports.py").write_text(IMPORT_EVERYTHING)
    output = root.run(f"{PYTHON} -I /imports.py")
    return set(output.split()) - {"pytest"}


@without_glibc
def test_the_basic_build_lacks_only_the_extras(root):
    assert missing_modules(root) <= {"boto3", "botocore", "envoy", "google", "obstore"}


@pytest.mark.parametrize("variant", inputs.EXTRAS)
@pytest.mark.parametrize("arch", ARCHITECTURES)
def test_the_pins_satisfy_pyproject(arch, variant):
    versions = inputs.pinned_versions(f"{arch}/{variant}")
    for wanted in map(Requirement, inputs.requirements(variant)):
        if not wanted.marker or wanted.marker.evaluate():
            assert wanted.name in versions, "run make dist-pins"
            assert versions[wanted.name] in wanted.specifier, "run make dist-pins"


def test_the_build_tools_run_on_every_architecture():
    wheels = [path.read_text() for path in inputs.build_tools().glob("*-info/WHEEL")]
    assert wheels
    assert all("-none-any" in text for text in wheels)


def test_no_file_names_the_build_directory(tree):
    patterns = ("-e", ROOT / "build/standalone", "-e", DIST / "basic")
    found = subprocess.run(["grep", "-rlF", *patterns, tree], capture_output=True)
    assert (found.returncode, found.stdout) == (1, b"")


def test_the_files_that_the_units_and_the_guides_name_exist(tree):
    pages = (tree / "share/doc/pyconsul").rglob("*.md")
    text = "".join(p.read_text() for p in (*pages, *tree.glob("share/units/*")))
    names = set(re.findall(r"/opt/pyconsul/([\w./-]*\w)", text)) - {"bin/pip"}
    names |= set(re.findall(r"share/\S+", (tree / "README.txt").read_text()))
    assert [name for name in names if not (tree / name).exists()] == []


@soak_only()
def test_an_input_with_another_hash_is_rejected(tmp_path, monkeypatch):
    for name in ("conda", "basic"):
        pin = inputs.pinned(f"amd64/{name}")[0]
        (tmp_path / f"{name}.txt").write_text(pin[:-8] + "0" * 8)
    monkeypatch.setattr(inputs, "PINS", tmp_path)
    with pytest.raises(BuildError, match="differ from their pins"):
        inputs.install_conda_packages("conda", AMD64, tmp_path / "conda")
    with pytest.raises(BuildError, match="DO NOT MATCH THE HASHES"):
        inputs.install_wheels("basic", AMD64, tmp_path / "wheels")


@soak_only()
def test_the_checksums_match_and_the_basic_archive_is_under_30_mb():
    report = subprocess.check_output(["sha256sum", "-c", "SHA256SUMS"], cwd=DIST)
    assert report.count(b": OK") >= 4
    assert archive("basic").stat().st_size < 30e6


@soak_only()
@with_each_libc
def test_the_full_archive_has_the_extras(root):
    subprocess.run(["tar", "-C", root.path("opt"), "-xf", archive("full")], check=True)
    root.tree = root.path("opt/pyconsul")
    assert missing_modules(root) == set()
    root.run(f"""
        {PYTHON} -Ic 'import bcrypt, boto3, obstore'
        start_agent
        pyconsul connect envoy -gateway=mesh -register -bootstrap
        fails grep 'mesh extra' agent.log
    """)
