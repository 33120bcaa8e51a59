"""The code that starts a single-file program. It runs only inside that program."""
