"""Generated Go templates on full, reduced and empty data."""
