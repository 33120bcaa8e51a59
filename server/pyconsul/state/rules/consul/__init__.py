"""The effects of Raft commands in Consul 1.20, where they differ from the log rules.

They apply to a command that Consul wrote, or that a pyconsul leader marked because a
Consul server is a member. Each was observed with ``make differential``. Like every log
rule, they never change once they are released. See ``docs/design/log-rules.md``.
"""
