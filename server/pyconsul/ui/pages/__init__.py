"""The UI's pages. Each module covers one topic and lists its pages in ``PAGES``."""
