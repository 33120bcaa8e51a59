"""The in-memory database: schemas, indexes, undo journal, watch cells."""
