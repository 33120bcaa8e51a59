"""The HTTP/1.1 connections that ``transport.py`` uses."""
