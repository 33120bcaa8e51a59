"""``SyncClient``, which runs the asynchronous client in a background thread."""
