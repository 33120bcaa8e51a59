"""Least-privilege advice: record the permissions that tokens use; propose policies."""
