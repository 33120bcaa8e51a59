"""Builds the self-contained distribution. See docs/design/distribution.md."""
