"""The helper functions of consul-template, which a template loads on first use."""
