"""Compare the tools with earlier releases and with the original programs.

``docs/design/testing.md`` explains the method.
"""
