"""Compare the tools with earlier releases and with the original programs.

``docs/design/tool-comparison.md`` explains the method.
"""
