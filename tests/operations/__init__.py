"""One working day with all features together. README.md describes the test."""
