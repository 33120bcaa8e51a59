"""The build lists everything that it includes, with the licence texts."""

import csv
import json
import re
import subprocess
from importlib.metadata import distributions

import pytest
from scale import soak_only
from standalone import embedded, inputs, licenses
from standalone.architectures import native
from standalone.common import SITE_PACKAGES, BuildError, copy, write

from .roots import DIST

# Rust's panic messages contain the paths of source files.
CRATE = re.compile(rb"/registry/src/[\w.-]+/([\w-]+?)-(\d+\.\d+\.\d+)")
SIGNATURES = {
    "abseil": b"N4absl",
    "libffi": b"ffi_prep_closure",
    "libuv": b"UV_THREADPOOL_SIZE",
    "libyaml": b"did not find expected key",
    "llhttp": b"llhttp",
    "openssl": b"ossl_provider",
    "pybind11": b"pybind11_internals",
    "rust-std": b"/rustc/",
}
NOTICES = {
    "bcrypt": "package_name: blowfish",
    "cryptography": "package_name: asn1",
    "glibc": "GNU LESSER GENERAL PUBLIC LICENSE",
    "google-re2": "Wenzel Jakob",
    "httptools": "Fedor Indutny",
    "libgcc": "GNU GENERAL PUBLIC LICENSE",
    "libmpdec": "Stefan Krah",
    "uvloop": "libuv project contributors",
    "watchfiles": "package_name: inotify",
}


@pytest.fixture(params=["basic", pytest.param("full", marks=soak_only())])
def variant(request):
    return request.param


@pytest.fixture
def directory(variant):
    return DIST / variant / "pyconsul/share/licenses"


def table(path):
    return list(csv.DictReader(path.read_text().splitlines(), delimiter="\t"))


def test_every_package_is_listed_with_its_licence(variant, directory):
    rows = table(directory / "components.tsv")
    conda = inputs.pinned_versions(f"{native().name}/conda")
    expected = inputs.pinned_versions(f"{native().name}/{variant}")
    source = (directory / "glibc/SOURCE.txt").read_text()
    (expected["glibc"],) = re.findall(r"https://.*/glibc-(2\.28-.+)\.src\.rpm", source)
    expected |= {name: conda[name] for name in ("python", *inputs.LIBRARIES)}
    assert {row["name"].lower(): row["version"] for row in rows} == expected
    assert all(any((directory / row["name"]).iterdir()) for row in rows)
    assert not list((DIST / variant).rglob("*readline*.so*"))


def test_every_library_found_in_a_binary_is_listed(variant, directory):
    rows = table(directory / "embedded.tsv")
    packages = DIST / variant / "pyconsul/runtimes/current" / SITE_PACKAGES
    seen = set()
    for wheel in distributions(path=[str(packages)]):
        listed = [(r["name"], r["version"]) for r in rows if r["package"] == wheel.name]
        code = b"".join(f.read_binary() for f in wheel.files if ".so" in f.suffixes)
        for name, version in (map(bytes.decode, one) for one in CRATE.findall(code)):
            assert (name, version) in listed or (name, "") in listed, wheel.name
            seen.add(name)
        found = {name for name, signature in SIGNATURES.items() if signature in code}
        assert found <= dict(listed).keys(), wheel.name
        seen |= found
    assert seen >= {*SIGNATURES, "asn1", "blowfish", "notify"}


def test_every_library_has_its_licence_texts(directory):
    for row in table(directory / "embedded.tsv"):
        for name in re.split(" (?:AND|OR|WITH) ", row["license"]):
            assert len((directory / f"spdx/{name.strip('( )')}.txt").read_text()) > 300
    for package, notice in NOTICES.items():
        files = (path for path in (directory / package).rglob("*") if path.is_file())
        assert any(notice in path.read_text() for path in files), package


def test_every_library_has_authors_or_copyright_holders(directory):
    rows = table(directory / "embedded.tsv")
    assert [row for row in rows if not row["authors"]] == [], "see embedded.toml"
    assert [row for row in rows if "yyyy" in row["authors"]] == []
    (blowfish,) = (row["authors"] for row in rows if row["name"] == "blowfish")
    assert "Graydon Hoare" in blowfish
    assert "Mozilla Foundation" in blowfish


@soak_only()
def test_a_launcher_can_be_relinked_as_described(tree, tmp_path):
    copy(tree / "share/licenses/glibc", tmp_path / "bin")
    (tmp_path / "runtimes").symlink_to(tree / "runtimes")
    command = (tmp_path / "bin/SOURCE.txt").read_text().splitlines()[-1]
    script = f"{command} && ./pyconsul version"
    subprocess.run(["sh", "-c", script], cwd=tmp_path / "bin", check=True)


def test_a_new_wheel_with_compiled_code_stops_the_build(tmp_path):
    write(tmp_path / "new-1.dist-info/METADATA", "Name: new\nVersion: 1\n")
    write(tmp_path / "new-1.dist-info/WHEEL", "Root-Is-Purelib: false\n")
    with pytest.raises(BuildError, match="list the libraries in new"):
        list(licenses.wheel_components(tmp_path))


@pytest.mark.parametrize("terms", [[], [{"expression": "MIT AND Private"}]])
def test_a_library_without_a_known_licence_stops_the_build(tmp_path, terms):
    sbom = tmp_path / "sbom.json"
    sbom.write_text(json.dumps({"components": [{"name": "new", "licenses": terms}]}))
    found = embedded.libraries("psutil", [sbom], {})
    build_tools = inputs.build_tools()
    with pytest.raises(BuildError, match="new in psutil has the unknown licence"):
        embedded.write_standard_texts(found, build_tools, tmp_path)
