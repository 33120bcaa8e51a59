"""The generators of the reference pages that ``docs/generate.py`` writes."""
