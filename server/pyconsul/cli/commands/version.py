"""``pyconsul version``: print the Consul and pyconsul versions."""

from __future__ import annotations

from pyconsul import BUILD_DATE, CONSUL_VERSION, __version__
from pyconsul.cli.base import command, wants_json
from pyconsul.cli.output import line, print_json
from pyconsul.revision import REVISION
from pyconsul_client.commandline import Flags
from pyconsul_support import release

# Consul 1.10's default, lowest and highest agent protocol versions.
_DEFAULT, _LOWEST, _HIGHEST = 2, 2, 3


@command(
    "Usage: pyconsul version [options]\n\n"
    "  Prints the Consul version that pyconsul is compatible with, and pyconsul's own\n"
    "  version.",
    client=False,
    listing=True,
)
def _version(flags: Flags) -> int:
    if wants_json(flags):
        rpc = {"Default": _DEFAULT, "Min": _LOWEST, "Max": _HIGHEST}
        versions = {"Version": CONSUL_VERSION, "Revision": REVISION, "Prerelease": ""}
        build = {"BuildDate": BUILD_DATE, "RPC": rpc, "Pyconsul": __version__}
        return print_json(versions | build, 3)
    line(release.version_line or f"Consul v{CONSUL_VERSION}")
    line(
        f"Protocol {_DEFAULT} spoken by default, understands {_LOWEST} to "
        f"{_HIGHEST} (agent will automatically use protocol >{_DEFAULT} when "
        "speaking to compatible agents)"
    )
    # This comes last, because scripts read Consul's lines by their position.
    line(f"pyconsul v{__version__}")
    return 0
