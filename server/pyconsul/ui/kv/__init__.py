"""The Key/Value pages: browsing, searching and conflict-safe editing."""
