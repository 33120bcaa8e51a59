"""The examples that every kind of installation must be able to run.

They are those of the README, and the three servers of the guide to a secure cluster.
"""

import re

from typed_docs import blocks, script


def secure_cluster():
    """Return the blocks that start, use and stop the three servers."""
    found = blocks(
        "docs/how-to/secure/secure-cluster.md", "Try three servers on one host"
    )
    return list(script(found))


def commands(*, with_cluster=True):
    """Return everything that a reader types after the installation."""
    install, *examples = script(blocks("README.md"))
    assert "pip install" in install
    if with_cluster:
        examples += secure_cluster()
    return "".join(examples)


def check_single_agent(output):
    for expected in (
        "\n1 1 8080 ",
        " 127.0.0.1:8080 weight 1 check\n",
        "the limit is 10\n",
        '"Service":"web"',
        ": Linux\n",
    ):
        assert expected in output, output


def check_output(output):
    check_single_agent(output)
    assert "Permission denied" in output, output
    servers = re.findall(r"127\.0\.0\.[123]:8301 +alive +server", output)
    assert len(servers) == 3, output
