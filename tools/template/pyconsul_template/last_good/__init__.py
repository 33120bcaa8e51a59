"""``keep_last_good``: hold back a bad input, and apply a template's other changes."""
