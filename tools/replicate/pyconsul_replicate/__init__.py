"""pyconsul-replicate: replicate KV trees from one cluster to others."""

from pyconsul_support.runtime.import_path import prefer_own_libraries

prefer_own_libraries()
