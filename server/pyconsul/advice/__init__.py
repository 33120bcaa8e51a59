"""Least-privilege advice: record what ACL tokens use, and propose policies from it."""
