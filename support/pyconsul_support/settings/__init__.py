"""Declare, read and merge the settings of the tools and the snapshot agent."""
