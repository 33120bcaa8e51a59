"""Read the templates' texts, which stay in use until a reload or an applied edit."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Container, Iterable, Mapping
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from pyconsul_support.system import file_types
from pyconsul_template.settings.plans import TemplatePlan, TemplateSource

log = logging.getLogger("pyconsul_template")

Texts = Mapping[str, bytes]
"""Each template's text by its destination, and each included file's by its path."""

_INCLUDED = re.compile(
    rb"""{%[-+]?\s*(?:include|import|from|extends)\s+["']([^"'\0]+)["']"""
)
_OWN = "to "


class LastTexts:
    """The texts of the templates' own files and of the files that they include.

    Included files are read in advance, because Jinja2 loads one at its first use, when
    a deployment might be replacing it. The tool's own output is not, because an earlier
    template can still replace it.
    """

    def __init__(self, destinations: Callable[[], Container[Path]]) -> None:
        self._destinations = cache(destinations)
        self._texts: dict[Path, bytes] = {}
        self._own: set[Path] = set()

    def source_of(self, plan: TemplatePlan) -> TemplateSource:
        """Return the plan's source with the texts that are to be compiled."""
        source, texts = plan.source, dict[str, bytes]()
        text = source.contents.encode("utf-8", "surrogateescape")
        if source.path is not None:
            if (text := self._text(source.path)) is None:
                return source
            self._own.add(source.path)
            texts[str(source.path)] = text
        _add_included(texts, source, text, self._included_text)
        return replace(source, held_texts=tuple(texts.items()))

    @property
    def paths(self) -> Iterable[Path]:
        """The files that have been read."""
        return self._texts.keys()

    def _text(self, path: Path) -> bytes | None:
        if path not in self._texts and (text := _read(path, None)) is not None:
            self._texts[path] = text
        return self._texts.get(path)

    def _included_text(self, path: Path) -> bytes | None:
        return None if path in self._destinations() else self._text(path)

    def is_current(self, path: Path) -> bool:
        """Return whether a file is known to have the text that is in use."""
        return path in self._texts and _read(path, None) == self._texts[path]

    def forget(self, path: Path) -> bool:
        """Read a file again at its next use, unless it is an emptied template."""
        before = self._texts.get(path)
        if path in self._own and _is_emptied(path, _read(path, before), before):
            return False
        self._texts.pop(path, None)
        return True


def _is_emptied(path: Path, text: bytes | None, before: bytes | None) -> bool:
    if text is None or text.strip() or not (before and before.strip()):
        return False
    log.warning(
        "%s is empty; keeping its previous text until a reload or an edit", path
    )
    return True


def read_texts(
    plans: Iterable[TemplatePlan], before: Texts, *, is_edit: bool = False
) -> Texts:
    """Read the templates, and the files that they include by a literal name.

    A file that cannot be read keeps its text from ``before``, because editors replace
    files in several steps. With ``is_edit``, so does a template that has become empty.
    """
    texts: dict[str, bytes] = {}
    for plan in plans:
        source, key = plan.source, _OWN + plan.destination
        text = source.contents.encode("utf-8", "surrogateescape")
        if (
            source.path is not None
            and (text := _read(source.path, before.get(key))) is None
        ):
            continue
        if is_edit and source.path and _is_emptied(source.path, text, before.get(key)):
            text = before[key]
        texts[key] = text
        _add_included(texts, source, text, lambda p: _read(p, before.get(str(p))))
    return texts


def _add_included(
    texts: dict[str, bytes],
    source: TemplateSource,
    text: bytes,
    read: Callable[[Path], bytes | None],
) -> None:
    own = [] if source.path is None else [source.path.parent]
    names = _INCLUDED.findall(text)
    while names:
        name = names.pop().decode("utf-8", "replace").lstrip("/")
        for path in (Path(folder, name) for folder in (*own, *source.include_path)):
            if ".." in Path(name).parts or str(path) in texts:
                break
            if (included := read(path)) is not None:
                texts[str(path)] = included
                names += _INCLUDED.findall(included)
                break


def included_files(texts: Texts) -> set[Path]:
    """Return the paths of the included files."""
    return {Path(key) for key in texts if not key.startswith(_OWN)}


def source_with(plan: TemplatePlan, texts: Texts) -> TemplateSource:
    """Return the plan's source, which reads ``texts`` instead of the files."""
    source, text = plan.source, texts.get(_OWN + plan.destination)
    if text is None:
        return source
    held = tuple(texts.items())
    if source.path is None:
        contents = text.decode("utf-8", "surrogateescape")
        return replace(source, contents=contents, held_texts=held)
    return replace(source, held_texts=(*held, (str(source.path), text)))


def _read(path: Path, before: bytes | None) -> bytes | None:
    try:
        return path.read_bytes() if file_types.is_file(path) else before
    except OSError:
        return before
