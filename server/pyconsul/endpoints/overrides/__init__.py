"""Endpoints for overrides, which drain instances or change their tags or weights."""
