# Zensical's settings for `make docs-site`. build_site.py appends the navigation.
site_name: pyconsul
docs_dir: pages
extra_css: [site.css]
theme:
  # Web fonts would make each reader's browser contact another site.
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Switch to light mode}
markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as in the repository's Markdown viewer.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
