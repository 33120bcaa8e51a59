"""The agent's tasks for least-privilege advice: reporting uses and saving them."""
