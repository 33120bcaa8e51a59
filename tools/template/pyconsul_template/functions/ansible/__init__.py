"""Ansible's filters and tests, written from its documentation and observed output.

Each takes the value as its first argument. Parameters have Ansible's names, because
templates pass them as keywords. ``jinja/ansible.py`` lists the functions.
"""
