"""Entry points and inputs for the rows of ``parser_table.py``."""
