"""Choose a template's language, Jinja2 or Go, and compile it."""

from __future__ import annotations

import contextlib
import re
from typing import TYPE_CHECKING

from pyconsul_support.system.text_file import decoded
from pyconsul_template.data.compiled import CompiledTemplate
from pyconsul_template.data.source import Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.settings.plans import SYNTAXES, TemplateSource

if TYPE_CHECKING:
    from pyconsul_template.jinja.for_each import ForEachTemplate

type AnyTemplate = CompiledTemplate | ForEachTemplate

GO_MARKS = re.compile(
    r"-?\s*(?:(?:range|with|if|else|end|define|template|block)\b|[.$]|/\*"
    r"|\w+\s+[\"`(.$])"
)
"""Matches the start of a Go action that cannot be a Jinja2 expression."""
JINJA_MARKS = re.compile(r"{%[-+]?\s*\w+\b[^{}]*%}|{{[-+]?\s*\w+\(")
"""Matches Jinja2 statements and calls."""
GO_SUFFIXES = frozenset((".ctmpl", ".tmpl", ".tpl"))
"""File suffixes that select the Go syntax unless ``syntax`` is set."""
JINJA_SUFFIXES = frozenset((".j2", ".jinja", ".jinja2"))
_BARE_NAME = re.compile(r"-?\s*[A-Za-z_]\w*\s*(?![\w\s(.\[])")
"""Matches an action that starts with a name alone, which is a call in Go."""


def is_go(source: TemplateSource) -> bool:
    """Return whether the ``syntax`` setting or the file suffix selects Go templates."""
    chosen = SYNTAXES[source.syntax]
    return _suffix(source) in GO_SUFFIXES if chosen is None else chosen


def is_detected(source: TemplateSource) -> bool:
    """Return whether the template's language must be detected from its text.

    That is the case if neither ``syntax`` nor the file suffix selects a language.
    """
    is_known = _suffix(source) in GO_SUFFIXES | JINJA_SUFFIXES
    return SYNTAXES[source.syntax] is None and not is_known


def _suffix(source: TemplateSource) -> str:
    return source.path.suffix.lower() if source.path else ""


def open_template(source: TemplateSource, data: Source) -> AnyTemplate:
    """Compile a template in its language; raises ``TemplateError``."""
    if source.is_for_each:
        from pyconsul_template.jinja.for_each import ForEachTemplate

        return ForEachTemplate(source, data, open_single(source, data))
    return open_single(source, data)


def open_single(source: TemplateSource, data: Source) -> CompiledTemplate:
    """Compile a template's text as Go or Jinja2, ignoring any ``for_each`` setting.

    Raises ``TemplateError`` if the text is invalid. If the text looks like the other
    language, the message says how to select that language.
    """
    if is_go(source):
        try:
            return _open_go(source, data)
        except TemplateError as error:
            if not JINJA_MARKS.search(_text(source)):
                raise
            hint = '(a Jinja2 template? name it *.j2, or set syntax = "jinja2")'
            raise _hinted(error, hint) from error
    if is_detected(source):
        return _open_detected(source, data)
    try:
        return _open_jinja(source, data)
    except TemplateError as error:
        if not _has_action(source, _text(source), GO_MARKS):
            raise
        hint = '(a Go template? name it *.ctmpl, or set syntax = "gotemplate")'
        raise _hinted(error, hint) from error


def _open_detected(source: TemplateSource, data: Source) -> CompiledTemplate:
    """Detect whether a template is written in Jinja2 or Go, and compile it.

    Jinja2 is preferred. Go is used only if the text is a valid Go template and cannot
    be rendered as Jinja2.
    """
    text = _text(source)
    try:
        jinja = _open_jinja(source, data)
    except TemplateError as error:
        looks_like_go = _has_action(source, text, GO_MARKS)
        # Go would copy the statements of a broken Jinja2 template to the output.
        if not looks_like_go and ("{%" in text or error.line is None):
            raise
        try:
            return _open_go(source, data)
        except TemplateError as go_error:
            if looks_like_go and not JINJA_MARKS.search(text):
                raise _hinted(go_error, "(read as a Go template)") from go_error
            raise error from None
    # Jinja2 compiles ``{{ timestamp }}``, but always fails to render it. It also takes
    # a shell's ``${#name}`` for the start of a comment, and drops the text after it.
    if "{%" not in text and (
        "${#" in text or (_has_action(source, text, _BARE_NAME) and jinja.lint())
    ):
        with contextlib.suppress(TemplateError):
            return _open_go(source, data)
    return jinja


def _open_jinja(source: TemplateSource, data: Source) -> CompiledTemplate:
    from pyconsul_template.jinja.template import Template

    return Template(source, data)


def _open_go(source: TemplateSource, data: Source) -> CompiledTemplate:
    from pyconsul_template.ctmpl.template import GoTemplate

    return GoTemplate(source, data)


def _has_action(source: TemplateSource, text: str, start: re.Pattern[str]) -> bool:
    return any(map(start.match, text.split(source.left_delimiter)[1:]))


def _hinted(error: TemplateError, hint: str) -> TemplateError:
    return TemplateError(error.path, error.line, f"{error.text} {hint}")


def _text(source: TemplateSource) -> str:
    """Return a template's text, or ``""`` if its file cannot be read."""
    if source.path is None:
        return source.contents
    try:
        return decoded(source.read(source.path), "replace")
    except OSError:
        return ""
