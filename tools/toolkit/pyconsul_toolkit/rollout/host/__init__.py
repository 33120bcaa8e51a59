"""The parts of one host's protocol, which ``core.py`` combines. They do no I/O."""
