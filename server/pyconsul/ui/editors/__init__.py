"""Form handling shared by the pages that edit records."""
