"""envconsul: run a command with environment variables from Consul."""

from pyconsul_support.runtime.import_path import prefer_own_libraries

prefer_own_libraries()
