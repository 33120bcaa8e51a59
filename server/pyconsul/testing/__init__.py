"""Real agents and clusters for tests, in this process or in a child process.

Use ``with run_agent() as agent`` or ``with run_cluster() as cluster``, or use the
pytest fixtures in ``pyconsul.testing.plugin``. Call ``prepare()`` early to make the
first child process start sooner. See ``docs/how-to/use/testing.md`` for a guide.
"""

from pyconsul.testing.children import prepare
from pyconsul.testing.handles import KINDS, Agent, Cluster
from pyconsul.testing.harness import run_agent, run_cluster

__all__ = ["KINDS", "Agent", "Cluster", "prepare", "run_agent", "run_cluster"]
