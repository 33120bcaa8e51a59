"""Read the templates' texts, which a rollout or an emptied file can hold back."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Mapping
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
    """The text of each template's own file, which an emptied file does not replace."""

    def __init__(self) -> None:
        self._texts: dict[Path, bytes] = {}

    def source_of(self, plan: TemplatePlan) -> TemplateSource:
        """Return the plan's source with the text that is to be compiled."""
        path = plan.source.path
        if path is None or (text := _read(path, None)) is None:
            return plan.source
        if not _is_emptied(path, text, self._texts.get(path)):
            self._texts[path] = text
        return replace(plan.source, held_texts=((str(path), self._texts[path]),))

    def is_emptied(self, path: Path) -> bool:
        """Return whether a template's own file has become empty, and warn if so."""
        before = self._texts.get(path)
        return before is not None and _is_emptied(path, _read(path, before), before)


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
        own = [] if source.path is None else [source.path.parent]
        if (
            source.path is not None
            and (text := _read(source.path, before.get(key))) is None
        ):
            continue
        if is_edit and source.path and _is_emptied(source.path, text, before.get(key)):
            text = before[key]
        texts[key] = text
        names = _INCLUDED.findall(text)
        while names:
            name = names.pop().decode("utf-8", "replace").lstrip("/")
            for path in (Path(folder, name) for folder in (*own, *source.include_path)):
                if ".." in Path(name).parts or str(path) in texts:
                    break
                if (included := _read(path, before.get(str(path)))) is not None:
                    texts[str(path)] = included
                    names += _INCLUDED.findall(included)
                    break
    return texts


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
