"""Service mesh endpoints: CA, intentions, config entries, discovery chains."""
