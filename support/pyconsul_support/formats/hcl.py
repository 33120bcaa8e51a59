"""Parse HCL 1 into plain Python values, as the HCL v1 library decodes it.

Every block or object becomes a **list that contains one dict**. A repeated key appends
to that list, and block labels become nested objects. ``=`` is optional only before
``{``. Text that begins with ``{`` is parsed as JSON. Errors include the line and column
(``At 2:1: ...``), and quote no text that can be secret.

Parsing takes linear time. It is written as generators that pause regularly, so that an
event loop can parse a large text in time slices.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Generator
from typing import Any, cast

from ..errors import SettingsError
from ..redaction import HIDDEN
from ..secret_values import is_secret_setting, quotable

type Steps[T] = Generator[None, None, T]

MAX_DEPTH = 100
_CHARS_PER_ELEMENT = 16
_ELEMENTS_PER_STEP = 512
_ELEMENTS_PER_LABEL = 3
"""The additional elements for each label after the first, which nests two objects."""
_FREED_PER_STEP = 16_384
_SPACE = re.compile(r"[ \t\r\n]*")
_WORD = re.compile(r"[\w.-]+")
_PLAIN_STRING = re.compile(r'"([^"\\\n$]{0,4096}+)"')
_STRING_RUN = re.compile(r'[^"\\\n${}]{1,4096}|.', re.DOTALL)
_INT_MAX = (1 << 63) - 1
_NUMBER = re.compile(r"-?(0[xX][0-9a-fA-F]+|[0-9]+(\.[0-9]*)?([eE][+-]?[0-9]+)?)")
_LONG_INTEGER = re.compile(r"-?(0[xX].+|0[0-7]+|[1-9][0-9]{,4299})")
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
_BRACES = ("LBRACE", "RBRACE")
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


class TooLargeError(HclError):
    """The text has more elements than the caller allows."""


class ConflictError(HclError):
    """An attribute that must have one value has two in the same object."""


_Token = tuple[str, Any, int, int]
"""A token's kind, its value, and its start and end offsets."""
_Path = tuple["_Path | None", str]
"""The path of the enclosing object and a name. Joining long names early is slow."""


def _line_and_column(text: str, at: int) -> tuple[int, int]:
    return text.count("\n", 0, at) + 1, at - text.rfind("\n", 0, at)


def _error_at(text: str, at: int, problem: str) -> HclError:
    line, column = _line_and_column(text, at)
    return HclError(f"At {line}:{column}: {problem}")


def _keys(path: _Path) -> list[str]:
    parent, name = path
    return [] if parent is None else [*_keys(parent), name]


def _dotted(path: _Path) -> str:
    return ".".join(("root", *map(quotable, _keys(path))))


def _unquoted(path: _Path) -> str:
    key = _dotted(path).removeprefix("root.")
    return f"the value of {key} needs double quotes"


def _begins_with_brace(tokens: list[_Token]) -> bool:
    return bool(tokens) and tokens[0][0] == _PUNCTUATION["{"]


class _Lexer:
    def __init__(self, text: str, json: bool, max_elements: int) -> None:
        self._text = text
        self._json = json
        self._at = 0
        self._elements = 0
        self._max_elements = max_elements

    def _error(self, text: str, at: int | None = None) -> HclError:
        return _error_at(self._text, self._at if at is None else at, text)

    def _count_element(self) -> bool:
        """Count a token, comment, escape or heredoc line; return whether to pause."""
        self._elements += 1
        if self._elements > self._max_elements:
            raise TooLargeError(f"more than {self._max_elements} elements")
        return not self._elements % _ELEMENTS_PER_STEP

    def tokens(self) -> Steps[list[_Token]]:
        text = self._text
        if len(text) > _CHARS_PER_ELEMENT * self._max_elements:
            limit = _CHARS_PER_ELEMENT * self._max_elements
            raise TooLargeError(f"more than {limit} characters")
        punctuation = _JSON_PUNCTUATION if self._json else _PUNCTUATION
        tokens: list[_Token] = []
        end = 0
        while (at := _end_of(_SPACE, text, end)) < len(text):
            if self._count_element():
                yield
            self._at, letter = at, text[at]
            if letter in "={}[],":
                kind, value, end = punctuation[letter], None, at + 1
            elif letter == '"':
                kind = "STRING"
                if plain := _PLAIN_STRING.match(text, at):
                    value, end = plain[1], plain.end()
                else:
                    value, end = yield from self._string()
            elif letter == "#" or text.startswith(("//", "/*"), at):
                end = self._comment_end()
                continue
            elif letter == "<" and not self._json:
                kind = "HEREDOC"
                value, end = yield from self._heredoc()
            elif letter == ":" and not self._json and _begins_with_brace(tokens):
                raise self._error(
                    "illegal char; remove the comment before the first { of a JSON file"
                )
            else:
                kind, value, end = self._word(letter)
            tokens.append((kind, value, at, end))
        tokens.append(("EOF", None, at, at))
        return tokens

    def _comment_end(self) -> int:
        text, at = self._text, self._at
        if not text.startswith("/*", at):
            end = text.find("\n", at)
            return len(text) if end < 0 else end
        end = text.find("*/", at + 2)
        if end < 0:
            raise self._error("comment not terminated", len(text))
        return end + 2

    def _word(self, letter: str) -> tuple[str, Any, int]:
        """Scan a name, number or sign; return its kind, value and end offset."""
        text, at = self._text, self._at
        if letter.isalpha() or letter == "_":
            end = _end_of(_WORD, text, at)
            word = text[at:end]
            if word in ("true", "false"):
                return "BOOL", word == "true", end
            if self._json and word == "null":
                return "STRING", "", end
            return "IDENT", word, end
        match = _NUMBER.match(text, at)
        if match is not None:
            kind = "FLOAT" if match[2] or match[3] else "NUMBER"
            return kind, self._number(match[0], kind), match.end()
        kind = (_JSON_PUNCTUATION if self._json else _PUNCTUATION).get(letter)
        if kind is None:
            shown = "" if " " < letter < "\x7f" else f" {_describe_char(letter)}"
            raise self._error(f"illegal char{shown}")
        return kind, None, at + 1

    def _number(self, word: str, kind: str) -> int | float | None:
        """Return ``None`` for an invalid number, so the parser can name its key."""
        if kind == "FLOAT":
            value = float(word)
            whole = "." not in word and value.is_integer()
            return int(value) if whole else value
        digits = word.lstrip("-")
        octal = digits.startswith("0") and digits.isdigit() and len(digits) > 1
        try:
            value = int(word, 8) if octal else int(word, 0)
        except ValueError:
            return None
        return value if abs(value) <= _INT_MAX else None

    def _string(self) -> Steps[tuple[str, int]]:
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
            if self._count_element():
                yield
            if letter == "\n" and depth == 0:
                raise self._error("literal not terminated", at)
            if not self._json and text.startswith("${", at):
                doubled = depth == 0 and text[at - 1] == "$"
                depth += 0 if doubled else 1
                parts.append("${")
                at += 2
            elif letter == "\\" and not depth:
                value, at = self._escape(at + 1)
                parts.append(value)
            else:
                if depth:
                    depth += (letter == "{") - (letter == "}")
                start, at = at, _end_of(_STRING_RUN, text, at)
                parts.append(text[start:at])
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

    def _heredoc(self) -> Steps[tuple[str, int]]:
        """Scan a heredoc; return its value and end offset."""
        text = self._text
        match = _HEREDOC.match(text, self._at)
        if match is None:
            raise self._error("heredoc expected after <<")
        at, marker = match.end(), match[2]
        while at < len(text):
            end = text.find("\n", at)
            end = len(text) if end < 0 else end
            line = text[at:end]
            if line.strip(" \t\r") == marker:
                body = text[match.end() : at]
                return _dedent(body, line) if match[1] else body, end
            at = end + 1
            if self._count_element():
                yield
        raise self._error("heredoc not terminated", len(text))


def _end_of(pattern: re.Pattern[str], text: str, at: int) -> int:
    match = pattern.match(text, at)
    return match.end() if match else at


def _dedent(body: str, closing: str) -> str:
    """Remove the indentation of a heredoc's closing marker from each of its lines.

    If any line lacks that indentation, return the lines unchanged.
    """
    line_start = "\n" + closing[: len(closing) - len(closing.lstrip(" \t"))]
    if ("\n" + body).count(line_start) < body.count("\n"):
        return body
    return ("\n" + body).replace(line_start, "\n")[1:]


class _Parser:
    def __init__(
        self,
        text: str,
        tokens: list[_Token],
        mixed: bool,
        max_elements: int,
        single: Collection[str],
    ) -> None:
        self._single = single
        self._text = text
        self._elements = len(tokens) - 1
        self._max_elements = max_elements
        self._tokens = tokens
        self._mixed = mixed
        self._at = 0
        self._pause_at = _ELEMENTS_PER_STEP
        self._depth = 0
        self._latest: _Path = None, "root"
        """The path of the latest value."""

    def _kind(self) -> str:
        return self._tokens[self._at][0]

    def _is_pause_due(self) -> bool:
        if self._at < self._pause_at:
            return False
        self._pause_at = self._at + _ELEMENTS_PER_STEP
        return True

    def _error(self, text: str, token: _Token | None = None) -> HclError:
        return _error_at(self._text, (token or self._tokens[self._at])[2], text)

    def _enter(self) -> None:
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise self._error("nested too deeply")

    def document(self, json: bool) -> Steps[dict[str, Any]]:
        root = None, "root"
        return self._object(root) if json else self._items("EOF", root)

    def _object(self, path: _Path) -> Steps[dict[str, Any]]:
        self._at += 1
        items = yield from self._items("RBRACE", path)
        self._at += 1
        return items

    def _items(self, end: str, path: _Path) -> Steps[dict[str, Any]]:
        self._enter()
        items: dict[str, Any] = {}
        labels: dict[str, list[bool]] = {}
        assigned: dict[str, str] = {}
        while (kind := self._kind()) != end:
            if kind == "EOF":
                line, column = _line_and_column(self._text, len(self._text))
                where = f"At {line}:{column + 1}"
                raise HclError(f"{where}: object expected closing RBRACE got: EOF")
            if kind == "RBRACE":
                raise self._error("object expected closing EOF got: RBRACE")
            first = self._tokens[self._at]
            yield from self._item(items, labels, path)
            if self._single:
                self._check_single(first, items[first[1]], assigned)
            if self._kind() == "COMMA":
                self._at += 1
        self._depth -= 1
        return items

    def _check_single(self, key: _Token, value: Any, assigned: dict[str, str]) -> None:
        """Compare a value with the earlier ones of its object, without case."""
        name = key[1].lower()
        if name in self._single and not isinstance(value, list):
            folded = str(value).lower()
            if assigned.setdefault(name, folded) != folded:
                line, column = _line_and_column(self._text, key[2])
                raise ConflictError(
                    f"At {line}:{column}: {name} is already set to a different value; "
                    "keep only one of the two"
                )

    def _item(
        self, items: dict[str, Any], labels: dict[str, list[bool]], parent: _Path
    ) -> Steps[None]:
        """Parse an assignment or a block into ``items``.

        ``labels`` records whether each earlier block of a name had labels.
        """
        keys: list[str] = []
        while (token := self._tokens[self._at])[0] in ("IDENT", "STRING"):
            keys.append(token[1])
            self._at += 1
            if self._is_pause_due():
                yield
        if not keys or token[0] not in ("ASSIGN", "LBRACE"):
            raise self._key_error(len(keys), parent)
        name = keys[0]
        path = parent, name
        if token[0] == "ASSIGN":
            if len(keys) > 1:
                raise self._error("nested object expected: LBRACE got: ASSIGN")
            self._at += 1
            value = yield from self._value(path)
        else:
            self._elements += _ELEMENTS_PER_LABEL * max(len(keys) - 2, 0)
            if self._elements > self._max_elements:
                raise TooLargeError(f"more than {self._max_elements} elements")
            value = [(yield from self._object(path))]
            for position in range(len(keys) - 1, 0, -1):
                value = [{keys[position]: value}]
                if not position % _ELEMENTS_PER_STEP:
                    yield
            if not self._mixed:
                _check_same_labels(labels.setdefault(name, []), len(keys) > 1, path)
        if not (isinstance(value, list) and name in items):
            items[name] = value
        elif isinstance(old := items[name], list):
            cast("list[Any]", old).extend(cast("list[Any]", value))
        else:
            raise self._error(f"{_dotted(path)}: unknown type *ast.ObjectType", token)

    def _key_error(self, key_count: int, parent: _Path) -> HclError:
        kind = self._kind()
        if not key_count or kind == "NUMBER":
            return self._error(
                f"expected: IDENT | STRING | ASSIGN | LBRACE got: {kind}"
            )
        keys = self._tokens[self._at - key_count : self._at][:MAX_DEPTH]
        # The words can be the rest of the previous value, or a value without its "=".
        first = self._at - key_count
        follows_value = first > 0 and self._tokens[first - 1][0] not in _BRACES
        is_rest = follows_value and is_secret_setting(_keys(self._latest))
        if is_rest and keys[0][0] == "IDENT":  # A new line starts a new key.
            is_rest = "\n" not in self._text[self._tokens[first - 1][3] : keys[0][2]]
        if kind == "BOOL" and key_count == 1:  # This is a key that lacks its "=".
            is_rest = False
        words: list[str] = []
        path = _keys(parent)
        for _, name, start, end in keys:
            # No key has a space, but a command does.
            is_value = is_secret_setting(path) or (bool(words) and " " in name)
            words.append(
                HIDDEN if is_rest or is_value else quotable(self._text[start:end])
            )
            path = path if is_value else [*path, name]
        written = " ".join(words)
        return self._error(
            f"key '{written}' expected start of object ('{{') or assignment ('=')"
        )

    def _value(self, path: _Path) -> Steps[Any]:
        kind, value, start, end = self._tokens[self._at]
        self._latest = path
        match kind:
            case "NUMBER" | "FLOAT" if value is None or self._starts_secret(path):
                raise self._number_error(self._text[start:end], path)
            case "STRING" | "NUMBER" | "FLOAT" | "BOOL" | "HEREDOC":
                self._at += 1
                return value
            case "LBRACE":
                return [(yield from self._object(path))]
            case "LBRACK":
                return (yield from self._list(path))
            case "EOF":
                return [{}]
            case _:
                line, column = _line_and_column(self._text, start)
                shown = self._text[start:end]
                if kind == "IDENT" and quotable(shown, _keys(path)) == HIDDEN:
                    shown = f"{HIDDEN}; {_unquoted(path)}"
                raise self._error(f"Unknown token: {line}:{column} {kind} {shown}")

    def _starts_secret(self, path: _Path) -> bool:
        """Return whether a number starts an unquoted secret, as in ``token = 12ab``.

        Its rest would become a key, which later errors quote. Stored ACL rules, which
        are ``mixed``, must parse as they always have.
        """
        kind, _, start, _ = self._tokens[self._at + 1]
        is_joined = kind == "IDENT" and start == self._tokens[self._at][3]
        return is_joined and not self._mixed and is_secret_setting(_keys(path))

    def _number_error(self, word: str, path: _Path) -> HclError:
        if is_secret_setting(_keys(path)):
            return self._error(_unquoted(path))
        if _LONG_INTEGER.fullmatch(word):
            return HclError(f'strconv.ParseInt: parsing "{word}": value out of range')
        return self._error(f"illegal number {word}")

    def _list(self, path: _Path) -> Steps[list[Any]]:
        self._at += 1
        self._enter()
        values: list[Any] = []
        comma = True
        while (kind := self._kind()) != "RBRACK":
            if not comma:
                raise self._error(
                    f"error parsing list, expected comma or list end, got: {kind}"
                )
            value = yield from self._value(path)
            # Objects inside a list are not wrapped in single-element lists.
            values.append(value[0] if kind == "LBRACE" else value)
            comma = self._kind() == "COMMA"
            self._at += comma
            if self._is_pause_due():
                yield
        self._at += 1
        self._depth -= 1
        return values


def _check_same_labels(earlier: list[bool], labelled: bool, path: _Path) -> None:
    """Raise ``HclError`` if blocks of one name occur both with and without labels.

    For example, ``a "x" {}`` cannot be mixed with ``a {}``.
    """
    earlier.append(labelled)
    if labelled != earlier[0]:
        where = f"{_dotted(path)}[{earlier.index(False)}]"
        raise HclError(f"At -: {where}: map must have string keys")


def _describe_char(letter: str) -> str:
    """Return the code point and name of an invisible or confusable character."""
    from unicodedata import name

    return f"U+{ord(letter):04X} ({name(letter, 'a control character')})"


def loads(text: str, *, mixed: bool = False) -> dict[str, Any]:
    """Parse HCL 1 or JSON text into a dict; raise ``HclError`` if it is invalid.

    ``mixed`` allows labelled and unlabelled blocks with the same name.
    """
    steps = load_steps(text, mixed=mixed)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


def load_steps(
    text: str,
    *,
    mixed: bool = False,
    max_elements: int = sys.maxsize,
    single: Collection[str] = (),
) -> Steps[dict[str, Any]]:
    """Parse like ``loads``, in a generator that pauses about every millisecond.

    Raises ``TooLargeError`` if the text has more than ``max_elements`` tokens,
    comments, escapes and heredoc lines, or 16 times as many characters. Each label of
    a block after the first counts as 4.

    Raises ``ConflictError`` if an object gives different values to an attribute whose
    lowercase name is in ``single``. For other attributes, the last value applies.
    """
    start = text.lstrip()[:1]
    # Lex a top-level list as JSON too, so the error is about the list, not its colons.
    tokens = yield from _Lexer(text, start in ("{", "["), max_elements).tokens()
    parser = _Parser(text, tokens, mixed, max_elements, single)
    document = yield from parser.document(start == "{")
    while len(tokens) > _FREED_PER_STEP:
        del tokens[-_FREED_PER_STEP:]
        yield
    return document
