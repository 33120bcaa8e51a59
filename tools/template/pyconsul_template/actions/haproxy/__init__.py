"""Apply a changed HAProxy configuration through the runtime API, without a reload.

``diff`` finds the backends whose servers changed, ``servers`` computes their effective
options, and ``plan`` turns them into commands. ``client`` sends these, ``retired``
deletes the removed servers later, and ``verification`` checks the result of a reload.
``loaded_files`` passes other files to ``patterns`` (maps and ACLs) or ``certificates``.
"""
