"""The exception classes of the template tool."""

from __future__ import annotations

from pyconsul_client.errors import SettingsError

ConfigError = SettingsError
"""The configuration is invalid; the message includes the file and the key."""


class TemplateError(Exception):
    """A template is invalid or failed to render; the message is ``file:line: text``.

    ``origin`` lists the KV keys that an invalid value came from, if they are known.
    """

    def __init__(
        self, path: str, line: int | None, text: str, origin: str = ""
    ) -> None:
        self.path, self.line, self.origin = path, line, origin
        self.text = f"{text} ({origin})" if origin else text
        where = path if line is None else f"{path}:{line}"
        super().__init__(f"{where}: {self.text}")
        self.redacted = str(self)
        """The message without the values that it quotes."""


class GoExecError(Exception):
    """A Go template or one of its functions failed at render time."""


class CallError(GoExecError):
    """A template function failed on its arguments, which are stored in ``values``."""

    def __init__(self, text: str, values: tuple[object, ...]) -> None:
        self.values = values
        super().__init__(text)


class SourceError(GoExecError):
    """A data source rejected a lookup. The message never contains a secret."""


class RunError(Exception):
    """An error that aborts the run with exit status 14, unless it is handled."""


class OutputError(RunError):
    """A file cannot be written; the message includes the path and the reason."""


class WriteError(OutputError):
    """The file system reported an error, such as a full disk, that might pass."""


class RejectedOutputError(OutputError):
    """A rendered file failed validation, so the existing file was not replaced."""

    def __init__(self, text: str, *, is_blank: bool) -> None:
        """Create the error; ``is_blank`` means the content was rejected as empty."""
        super().__init__(text)
        self.is_blank = is_blank


class CommandError(Exception):
    """A configured command failed, timed out or could not be started."""


class KilledCommandError(CommandError):
    """A timeout or a signal ended a command before it could report a result."""


class UnavailableFunction:
    """A stub for a denied or unsupported template function; calling it raises an error.

    The ``check`` subcommand reports every call to such a function.
    """

    def __init__(self, reason: str) -> None:
        self.reason = reason

    def __call__(self, *_args: object, **_kwargs: object) -> object:
        """Raise ``GoExecError``, saying why templates cannot use this function."""
        raise GoExecError(self.reason)
