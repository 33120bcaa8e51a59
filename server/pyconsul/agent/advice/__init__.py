"""The agent's tasks that report and save which ACL permissions tokens have used."""
