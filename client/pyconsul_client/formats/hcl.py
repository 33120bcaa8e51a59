"""Parse HCL 1 into plain Python values, as the HCL v1 library decodes it.

Every block or object becomes a **list that contains one dict**. A repeated key appends
to that list, and block labels become nested objects. ``=`` is optional only before
``{``. Text that begins with ``{`` is parsed as JSON. Errors include the line and column
(``At 2:1: ...``).
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple, cast

from ..errors import SettingsError

MAX_DEPTH = 100
_INT_MAX = (1 << 63) - 1
_NUMBER = re.compile(r"-?(0[xX][0-9a-fA-F]+|[0-9]+(\.[0-9]*)?([eE][+-]?[0-9]+)?)")
_HEREDOC = re.compile(r"<<(-?)([A-Za-z0-9_]+)[ \t]*\r?\n")
_PAIR = re.compile(r"u([dD][89abAB][0-9a-fA-F]{2})\\u([dD][c-fC-F][0-9a-fA-F]{2})")
_PUNCTUATION = {
    "=": "ASSIGN",
    "{": "LBRACE",
    "}": "RBRACE",
    "[": "LBRACK",
    "]": "RBRACK",
    ",": "COMMA",
    "+": "ADD",
    "-": "SUB",
    ".": "PERIOD",
}
_JSON_PUNCTUATION = {**_PUNCTUATION, ":": "ASSIGN"}
_ESCAPES = {
    "a": "\a",
    "b": "\b",
    "f": "\f",
    "n": "\n",
    "r": "\r",
    "t": "\t",
    "v": "\v",
    "\\": "\\",
    '"': '"',
}
_CODES = {"x": 2, "u": 4, "U": 8}


class HclError(SettingsError):
    """The text is not valid HCL 1; the message gives the position."""


class _Token(NamedTuple):
    kind: str
    text: str
    value: Any
    line: int
    column: int


class _Lexer:
    def __init__(self, text: str, json: bool) -> None:
        self._text = text
        self._json = json
        self._at = 0
        self._line = 1
        self._start = 0

    def _error(self, text: str, at: int | None = None) -> HclError:
        where = self._at if at is None else at
        before = self._text[:where]
        line = before.count("\n") + 1
        column = where - (before.rfind("\n") + 1) + 1
        return HclError(f"At {line}:{column}: {text}")

    def tokens(self) -> list[_Token]:
        found: list[_Token] = []
        while (token := self._next()).kind != "EOF":
            found.append(token)
        found.append(token)
        return found

    def _token(self, kind: str, end: int, value: Any = None) -> _Token:
        text = self._text[self._at : end]
        column = self._at - self._start + 1
        token = _Token(kind, text, value, self._line, column)
        newlines = text.count("\n")
        if newlines:
            self._line += newlines
            self._start = self._at + text.rfind("\n") + 1
        self._at = end
        return token

    def _next(self) -> _Token:
        text = self._text
        while self._at < len(text):
            letter = text[self._at]
            if letter in " \t\r\n":
                self._token("", self._at + 1)
            elif letter == "#" or text.startswith("//", self._at):
                end = text.find("\n", self._at)
                self._token("", len(text) if end < 0 else end)
            elif text.startswith("/*", self._at):
                end = text.find("*/", self._at + 2)
                if end < 0:
                    raise self._error("comment not terminated", len(text))
                self._token("", end + 2)
            else:
                return self._word(letter)
        return self._token("EOF", self._at)

    def _word(self, letter: str) -> _Token:
        text, at = self._text, self._at
        if letter == '"':
            value, end = self._string()
            return self._token("STRING", end, value)
        if letter == "<" and not self._json:
            return self._heredoc()
        if letter.isalpha() or letter == "_":
            end = at
            while end < len(text) and (text[end].isalnum() or text[end] in "_-."):
                end += 1
            word = text[at:end]
            if word in ("true", "false"):
                return self._token("BOOL", end, word == "true")
            if self._json and word == "null":
                return self._token("STRING", end, "")
            return self._token("IDENT", end, word)
        match = _NUMBER.match(text, at)
        if match is not None:
            kind = "FLOAT" if match[2] or match[3] else "NUMBER"
            return self._token(kind, match.end(), self._number(match[0], kind))
        kind = (_JSON_PUNCTUATION if self._json else _PUNCTUATION).get(letter)
        if kind is None:
            shown = "" if " " < letter < "\x7f" else f" {_describe_char(letter)}"
            raise self._error(f"illegal char{shown}")
        return self._token(kind, at + 1)

    def _number(self, word: str, kind: str) -> int | float:
        if kind == "FLOAT":
            value = float(word)
            whole = "." not in word and value.is_integer()
            return int(value) if whole else value
        digits = word.lstrip("-")
        octal = digits.startswith("0") and digits.isdigit() and len(digits) > 1
        try:
            value = int(word, 8) if octal else int(word, 0)
        except ValueError:
            raise self._error(f"illegal number {word}") from None
        if abs(value) > _INT_MAX:
            raise HclError(f'strconv.ParseInt: parsing "{word}": value out of range')
        return value

    def _string(self) -> tuple[str, int]:
        """Scan a quoted string; return its value and end offset.

        ``${...}`` interpolations are kept verbatim, including any quotes inside them.
        """
        text, at = self._text, self._at + 1
        parts: list[str] = []
        depth = 0
        while at < len(text):
            letter = text[at]
            if depth == 0 and letter == '"':
                return "".join(parts), at + 1
            if letter == "\n" and depth == 0:
                raise self._error("literal not terminated", at)
            if not self._json and text.startswith("${", at):
                doubled = depth == 0 and text[at - 1] == "$"
                depth += 0 if doubled else 1
                parts.append("${")
                at += 2
            elif depth:
                depth += (letter == "{") - (letter == "}")
                parts.append(letter)
                at += 1
            elif letter == "\\":
                value, at = self._escape(at + 1)
                parts.append(value)
            else:
                parts.append(letter)
                at += 1
        raise self._error("literal not terminated", len(text))

    def _escape(self, at: int) -> tuple[str, int]:
        letter = self._text[at : at + 1]
        if letter in _ESCAPES and letter:
            return _ESCAPES[letter], at + 1
        if self._json and letter == "/":
            return "/", at + 1
        count = _CODES.get(letter, 0)
        digits = self._text[at + 1 : at + 1 + count]
        if count and len(digits) == count and re.fullmatch("[0-9a-fA-F]+", digits):
            code = int(digits, 16)
            if self._json and 0xD800 <= code < 0xE000:
                return self._surrogate(at)
            if code < 0x110000 and not 0xD800 <= code < 0xE000:
                return chr(code), at + 1 + count
        octal = self._text[at : at + 3]
        if re.fullmatch("[0-7]{3}", octal):
            return chr(int(octal, 8)), at + 3
        raise self._error("illegal char escape", at)

    def _surrogate(self, at: int) -> tuple[str, int]:
        """Decode the escaped UTF-16 surrogate pair at offset ``at``.

        Return the character and the offset after the escape. An unpaired surrogate
        becomes U+FFFD, as in Go.
        """
        pair = _PAIR.match(self._text, at)
        if pair is None:
            return "\ufffd", at + 5
        high, low = (int(half, 16) & 0x3FF for half in pair.groups())
        return chr(0x10000 + (high << 10) + low), pair.end()

    def _heredoc(self) -> _Token:
        text = self._text
        match = _HEREDOC.match(text, self._at)
        if match is None:
            raise self._error("heredoc expected after <<")
        at, marker = match.end(), match[2]
        lines: list[str] = []
        while at < len(text):
            end = text.find("\n", at)
            end = len(text) if end < 0 else end
            line = text[at:end]
            if line.strip(" \t\r") == marker:
                body = self._dedent(lines, line) if match[1] else lines
                return self._token("HEREDOC", end, "".join(body))
            lines.append(text[at : end + 1])
            at = end + 1
        raise self._error("heredoc not terminated", len(text))

    @staticmethod
    def _dedent(lines: list[str], closing: str) -> list[str]:
        """Remove the indentation of a heredoc's closing marker from each of its lines.

        If any line lacks that indentation, return the lines unchanged.
        """
        indent = closing[: len(closing) - len(closing.lstrip(" \t"))]
        if not all(line.startswith(indent) for line in lines):
            return lines
        return [line[len(indent) :] for line in lines]


class _Parser:
    def __init__(self, tokens: list[_Token], mixed: bool) -> None:
        self._tokens = tokens
        self._mixed = mixed
        self._at = 0
        self._depth = 0
        self._labelled: dict[tuple[int, str], list[bool]] = {}
        self._open: list[dict[str, Any]] = []
        """References to all parsed objects, so that Python does not reuse their ``id``.

        ``_labelled`` uses these IDs in its keys.
        """

    def _peek(self) -> _Token:
        return self._tokens[self._at]

    def _take(self) -> _Token:
        token = self._tokens[self._at]
        self._at = min(self._at + 1, len(self._tokens) - 1)
        return token

    @staticmethod
    def _error(token: _Token, text: str) -> HclError:
        return HclError(f"At {token.line}:{token.column}: {text}")

    def document(self, json: bool) -> dict[str, Any]:
        if json:
            self._take()  # The opening brace.
            found = self._items("RBRACE", "root")
            self._take()
            return found
        return self._items("EOF", "root")

    def _items(self, end: str, path: str) -> dict[str, Any]:
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise self._error(self._peek(), "nested too deeply")
        found: dict[str, Any] = {}
        self._open.append(found)
        while (token := self._peek()).kind != end:
            if token.kind == "EOF":
                where = f"At {token.line}:{token.column + 1}"
                raise HclError(f"{where}: object expected closing RBRACE got: EOF")
            if token.kind == "RBRACE":
                raise self._error(token, "object expected closing EOF got: RBRACE")
            self._item(found, path)
            if self._peek().kind == "COMMA":
                self._take()
        self._depth -= 1
        return found

    def _item(self, found: dict[str, Any], path: str) -> None:
        keys: list[str] = []
        start = self._at
        while (token := self._peek()).kind in ("IDENT", "STRING"):
            keys.append(str(token.value))
            self._take()
        if not keys or token.kind not in ("ASSIGN", "LBRACE"):
            if keys and token.kind != "NUMBER":
                written = " ".join(key.text for key in self._tokens[start : self._at])
                raise self._error(
                    token,
                    f"key '{written}' expected start of object ('{{') or "
                    "assignment ('=')",
                )
            raise self._error(
                token, f"expected: IDENT | STRING | ASSIGN | LBRACE got: {token.kind}"
            )
        name = keys[0]
        here = f"{path}.{name}"
        if token.kind == "ASSIGN":
            if len(keys) > 1:
                raise self._error(token, "nested object expected: LBRACE got: ASSIGN")
            self._take()
            value = self._value(here)
        else:
            self._take()
            value = [self._items("RBRACE", here)]
            self._take()
            for label in reversed(keys[1:]):
                value = [{label: value}]
            self._same_labels(found, name, len(keys) > 1, here)
        self._add(found, name, value, token, here)

    def _same_labels(
        self, found: dict[str, Any], name: str, labelled: bool, path: str
    ) -> None:
        """Raise ``HclError`` if HCL blocks called ``name`` occur both with and without
        labels.

        For example, ``a "x" {}`` cannot be mixed with ``a {}``, unless the parser is
        configured to allow this. ``found`` is the object that contains the blocks,
        ``labelled`` says whether the current block has labels, and ``path`` is its
        location for the error message.
        """
        seen = self._labelled.setdefault((id(found), name), [])
        seen.append(labelled)
        if not self._mixed and True in seen and False in seen:
            raise HclError(
                f"At -: {path}[{seen.index(False)}]: map must have string keys"
            )

    def _add(
        self, found: dict[str, Any], name: str, value: Any, token: _Token, path: str
    ) -> None:
        old = found.get(name)
        if isinstance(value, list) and name in found:
            if not isinstance(old, list):
                raise self._error(token, f"{path}: unknown type *ast.ObjectType")
            found[name] = [*cast("list[Any]", old), *cast("list[Any]", value)]
        else:
            found[name] = value

    def _value(self, path: str) -> Any:
        token = self._peek()
        match token.kind:
            case "STRING" | "NUMBER" | "FLOAT" | "BOOL" | "HEREDOC":
                self._take()
                return token.value
            case "LBRACE":
                self._take()
                value = [self._items("RBRACE", path)]
                self._take()
                return value
            case "LBRACK":
                return self._list(path)
            case "EOF":
                return [{}]
            case _:
                raise self._error(
                    token,
                    f"Unknown token: {token.line}:{token.column} {token.kind} "
                    f"{token.text}",
                )

    def _list(self, path: str) -> list[Any]:
        self._take()
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise self._error(self._peek(), "nested too deeply")
        found: list[Any] = []
        comma = True
        while (token := self._peek()).kind != "RBRACK":
            if not comma:
                raise self._error(
                    token,
                    "error parsing list, expected comma or list end, got: "
                    f"{token.kind}",
                )
            value = self._value(path)
            # Objects inside a list are not wrapped in single-element lists.
            found.append(value[0] if token.kind == "LBRACE" else value)
            comma = self._peek().kind == "COMMA"
            if comma:
                self._take()
        self._take()
        self._depth -= 1
        return found


def _describe_char(letter: str) -> str:
    """Return the code point and name of an invisible or confusable character."""
    from unicodedata import name

    return f"U+{ord(letter):04X} ({name(letter, 'a control character')})"


def loads(text: str, *, mixed: bool = False) -> dict[str, Any]:
    """Parse HCL 1 or JSON text into a dict; raise ``HclError`` if it is invalid.

    ``mixed`` allows labelled and unlabelled blocks with the same name.
    """
    start = text.lstrip()[:1]
    # Lex a top-level list as JSON too, so the error is about the list, not its colons.
    tokens = _Lexer(text, start in ("{", "[")).tokens()
    return _Parser(tokens, mixed).document(start == "{")
