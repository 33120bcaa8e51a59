"""The ``check`` subcommand: validate configuration and templates without a server.

It checks every template and does not stop at the first error. Each problem is reported
with its file, its line and, where available, a hint.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator

from pyconsul_client.errors import OptionsError
from pyconsul_support.runtime.exits import BAD_CONFIG, FAILED, OK
from pyconsul_support.system.terminal import printable
from pyconsul_template.data.nomad_lookups import NOMAD_CALL, VARIABLE_CALL
from pyconsul_template.data.source import NoData, Source
from pyconsul_template.data.vault_lookups import SECRET_CALL
from pyconsul_template.errors import ConfigError, TemplateError
from pyconsul_template.jinja.template import Template
from pyconsul_template.languages import is_detected, open_single, open_template
from pyconsul_template.settings.flags import settings_of
from pyconsul_template.settings.plans import Settings, TemplatePlan
from pyconsul_toolkit.commandline import ToolArguments


def check(call: ToolArguments) -> int:
    """Print all configuration and template errors to stderr; return the exit status."""
    try:
        settings = settings_of(call)
    except ConfigError as error:
        print(printable(str(error)), file=sys.stderr)
        return BAD_CONFIG
    for note in (*settings.warnings, *_detected_languages(settings)):
        print(printable(note), file=sys.stderr)
    problems = [line for plan in settings.templates for line in problems_of(plan)]
    if _callers(settings, SECRET_CALL) or settings.vault.sinks:
        problems += _vault_problems(settings)
    if _callers(settings, NOMAD_CALL):
        problems += _nomad_problems(settings)
    for plan in _callers(settings, SECRET_CALL, VARIABLE_CALL):
        if plan.target is not None and plan.target.mode is None:
            advice = 'a new file is readable by all users; set perms = "0600"'
            print(printable(f"{plan.name} reads secrets: {advice}"), file=sys.stderr)
    for line in problems:
        print(printable(line), file=sys.stderr)
    if problems:
        return FAILED
    count = len(settings.templates)
    print(
        f"{count} template{'' if count == 1 else 's'} and the configuration are valid"
    )
    return OK


def _detected_languages(settings: Settings) -> Iterator[str]:
    for plan in settings.templates:
        if not is_detected(plan.source):
            continue
        try:
            template = open_single(plan.source, Source(NoData()))
        except TemplateError:
            continue
        language = "Jinja2" if isinstance(template, Template) else "Go"
        yield f"{plan.name}: detected as a {language} template"


def _callers(settings: Settings, *calls: re.Pattern[str]) -> list[TemplatePlan]:
    """Return the configured templates whose text matches any of the given regexes."""
    return [
        plan
        for plan in settings.templates
        if any(call.search(_text_of(plan)) for call in calls)
    ]


def _text_of(plan: TemplatePlan) -> str:
    source = plan.source
    try:
        text = (
            source.read(source.path).decode("utf-8", "replace") if source.path else ""
        )
    except OSError:
        return ""
    return text or source.contents


def _nomad_problems(settings: Settings) -> list[str]:
    from pyconsul_template.data.nomad_transport import connection_options

    try:
        connection_options(settings.nomad)
    except OptionsError as error:
        return [str(error)]
    return []


def _vault_problems(settings: Settings) -> list[str]:
    from pyconsul_toolkit.vault.connection import check_settings
    from pyconsul_toolkit.vault.errors import RejectedError

    try:
        check_settings(settings.vault)
    except RejectedError as error:
        return [str(error)]
    return []


def problems_of(plan: TemplatePlan) -> list[str]:
    """Return a template's errors, each formatted as ``file:line: text``."""
    try:
        template = open_template(plan.source, Source(NoData()))
    except TemplateError as error:
        return [str(error)]
    problems = [str(error) for error in template.lint()]
    try:
        # Lookups have no data, so this finds only errors that do not depend on data.
        template.render()
    except TemplateError as error:
        if not problems:
            problems.append(str(error))
    return problems
