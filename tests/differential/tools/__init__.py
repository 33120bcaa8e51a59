"""Compare the tools with earlier releases and with the original programs.

``tests/README.md`` explains the method.
"""
