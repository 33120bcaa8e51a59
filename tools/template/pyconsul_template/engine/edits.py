"""Decide which edits of the templates' files apply before a reload.

A file can be half copied at any time, so an edit normally waits for a reload. The tool
replaces its own output atomically, so it follows a source that it renders itself.
"""

from __future__ import annotations

import logging
from pathlib import Path

from pyconsul_template.errors import ConfigError
from pyconsul_template.output.delivery import Delivery
from pyconsul_template.settings.directories import list_templates
from pyconsul_template.settings.plans import Settings

log = logging.getLogger("pyconsul_template")


class Edits:
    """The changes of template files and directories since the start or a reload."""

    def __init__(self, settings: Settings, delivery: Delivery) -> None:
        self._settings, self._delivery = settings, delivery
        self._listings = {folder.path: folder.found for folder in settings.directories}
        self._reported: set[Path] = set()

    def applicable(self, paths: set[Path]) -> set[Path]:
        """Return the files whose edits apply without a reload."""
        if self._settings.watch_templates or not paths:
            return paths
        destinations = self._delivery.destinations()
        return {path for path in paths if path in destinations}

    def report(self, path: Path) -> None:
        """Log, once for each file or directory, that its edit waits for a reload."""
        if path not in self._reported:
            self._reported.add(path)
            log.warning("%s has changed; reload the tool to apply the edit", path)

    def scan_directories(self) -> bool:
        """Return whether added or removed templates require a reload now."""
        needs_reload = False
        for folder in self._settings.directories:
            try:
                listed = list_templates(folder.path, folder.exclude)
            except ConfigError as error:
                log.error("%s", error)
                continue
            if not (names := listed ^ self._listings[folder.path]):
                continue
            self._listings[folder.path] = listed
            paths = {folder.path / name for name in names | (listed ^ folder.found)}
            if self.applicable(paths) == paths:
                log.warning("%s: templates were added or removed", folder.path)
                needs_reload = True
            else:
                self.report(folder.path)
        return needs_reload
