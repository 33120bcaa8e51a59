"""Automated backups: the snapshot agent, its storage and archive encryption."""
