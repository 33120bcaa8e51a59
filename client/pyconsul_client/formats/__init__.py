"""Parsers and writers of the text formats of Go programs."""
