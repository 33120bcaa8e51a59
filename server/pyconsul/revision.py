"""The commit of this build. ``support/hatch_build.py`` replaces this file."""

REVISION = ""
