"""``pyconsul version``."""

from __future__ import annotations

import sys

from pyconsul import CONSUL_VERSION, __version__
from pyconsul.cli.base import Command, wants_json
from pyconsul.cli.output import line, print_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pyconsul_client.commandline import Flags

# The member protocols of Consul 1.10: spoken without being told, and understood.
_SPOKEN, _LOWEST, _HIGHEST = 2, 2, 3


def _version(flags: Flags) -> int:
    if wants_json(flags):
        rpc = {"Default": _SPOKEN, "Min": _LOWEST, "Max": _HIGHEST}
        told = {"Version": CONSUL_VERSION, "Revision": "", "Prerelease": ""}
        return print_json({**told, "RPC": rpc, "Pyconsul": __version__}, 3)
    line(f"Consul v{CONSUL_VERSION}")
    line(
        f"Protocol {_SPOKEN} spoken by default, understands {_LOWEST} to "
        f"{_HIGHEST} (agent will automatically use protocol >{_SPOKEN} when "
        "speaking to compatible agents)"
    )
    # Scripts compare the output as a whole: it ends with an empty line.
    line(f"pyconsul v{__version__}" if sys.stdout.isatty() else "")
    return 0


VERSION = Command(
    "Usage: pyconsul version [options]\n\n"
    "  Prints the release of Consul whose formats this program speaks. A\n"
    "  terminal and -format=json show its own release, too.",
    _version,
    client=False,
    listing=True,
)
