"""The emulated client agents and the scenarios of `make bench-fleet`."""
