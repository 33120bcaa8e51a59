"""Compile and render templates that are written in Jinja2."""
