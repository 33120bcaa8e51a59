"""Which changes of a map must wait for the configuration's backends."""

import pytest

from pyconsul_template.actions.haproxy.loaded_files import might_name_new_backend

ROUTING = "use_backend %[hdr(host),map(/etc/hosts.map)]"


@pytest.mark.parametrize(
    ("use", "new", "expected"),
    [
        (ROUTING, b"a shop\nb blog\n", True),
        (ROUTING, b"a shop\nb shop\n", False),
        (ROUTING, b"# new host\n", False),
        ("http-request set-var(txn.b) path,map(hosts.map)", b"a blog\n", True),
        ("http-request set-header x %[path,map(hosts.map)]", b"a blog\n", False),
        ("backend shop", b"a blog\n", True),
    ],
)
def test_only_a_new_value_for_routing_waits(tmp_path, use, new, expected):
    (config := tmp_path / "haproxy.cfg").write_text(f"frontend f\n  {use}\n")
    files = [config, tmp_path / "missing.cfg"]
    path = tmp_path / "hosts.map"
    assert might_name_new_backend(path, b"a shop\n", new, files) == expected
