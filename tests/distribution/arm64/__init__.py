"""Tests of the arm64 files under QEMU, which `make test-dist-arm64` runs."""
