"""HTTP/1.1 connections behind ``transport.py``."""
