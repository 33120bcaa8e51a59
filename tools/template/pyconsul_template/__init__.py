"""pyconsul-template: files rendered from live Consul data."""

from pyconsul_support.runtime.import_path import prefer_own_libraries

prefer_own_libraries()
