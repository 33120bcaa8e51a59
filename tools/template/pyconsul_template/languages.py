"""Choose a template's language, Jinja2 or Go, and compile it."""

from __future__ import annotations

import re

from pyconsul_client.system.text_file import decoded
from pyconsul_template.data.result import SingleTemplate, TemplateLike
from pyconsul_template.data.source import Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.jinja.template import Template
from pyconsul_template.settings.plans import SYNTAXES, TemplateSource

GO_MARKS = re.compile(
    r"-?\s*(?:(?:range|with|if|else|end|define|template|block)\b|[.$]|/\*"
    r"|\w+\s+[\"`(.$])"
)
"""Matches the start of a Go action that cannot be a Jinja2 expression."""
JINJA_MARKS = re.compile(r"{%[-+]?\s*\w+\b[^{}]*%}|{{[-+]?\s*\w+\(")
"""Matches Jinja2 statements and calls."""
GO_SUFFIXES = frozenset((".ctmpl", ".tmpl", ".tpl"))
"""File suffixes that select the Go syntax unless ``syntax`` is set."""


def is_go(source: TemplateSource) -> bool:
    """Return whether a template is in Go's language."""
    chosen = SYNTAXES[source.syntax]
    if chosen is not None:
        return chosen
    return source.path is not None and source.path.suffix.lower() in GO_SUFFIXES


def open_template(source: TemplateSource, data: Source) -> TemplateLike:
    """Compile a template in its language; raises ``TemplateError``."""
    if source.is_for_each:
        from pyconsul_template.jinja.for_each import ForEachTemplate

        return ForEachTemplate(source, data, open_single(source, data))
    return open_single(source, data)


def open_single(source: TemplateSource, data: Source) -> SingleTemplate:
    """Compile a single-output template; raise ``TemplateError`` with a syntax hint."""
    if is_go(source):
        from pyconsul_template.ctmpl.template import GoTemplate

        try:
            return GoTemplate(source, data)
        except TemplateError as error:
            if not JINJA_MARKS.search(_text(source)):
                raise
            hint = '(a Jinja2 template? name it *.j2, or set syntax = "jinja2")'
            raise _hinted(error, hint) from error
    try:
        return Template(source, data)
    except TemplateError as error:
        actions = _text(source).split(source.left_delimiter)[1:]
        if not any(map(GO_MARKS.match, actions)):
            raise
        hint = '(a Go template? name it *.ctmpl, or set syntax = "gotemplate")'
        raise _hinted(error, hint) from error


def _hinted(error: TemplateError, hint: str) -> TemplateError:
    return TemplateError(error.path, error.line, f"{error.text} {hint}")


def _text(source: TemplateSource) -> str:
    """Return a template's text, or ``""`` if its file cannot be read."""
    if source.path is None:
        return source.contents
    try:
        return decoded(source.path.read_bytes(), "replace")
    except OSError:
        return ""
