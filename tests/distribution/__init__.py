"""Tests of the build in dist/. `make test-dist` creates it and runs them."""
