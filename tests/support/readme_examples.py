"""The README's examples, which every kind of installation must be able to run."""

import re

from typed_docs import blocks, script


def commands(*, with_cluster=True):
    """Return everything that a reader types after the installation."""
    install, *examples = script(blocks("README.md"))
    assert "pip install" in install
    if not with_cluster:
        cluster = [*script(blocks("README.md", "A secure three-server cluster"))]
        examples = [each for each in examples if each not in cluster]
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
