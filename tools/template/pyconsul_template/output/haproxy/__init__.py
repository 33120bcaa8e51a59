"""Decide when a rendered file reaches HAProxy, and whether that needs its command.

``updates`` is the entry point. ``held_files`` orders the updates of maps, ACL files and
certificates, and ``early_servers`` implements ``servers_before_check``. The runtime API
itself is in ``actions.haproxy``.
"""
