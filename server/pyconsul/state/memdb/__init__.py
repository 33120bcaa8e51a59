"""The in-memory database: schemas, indexes, undo journal and change notifications."""
