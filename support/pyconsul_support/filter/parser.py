"""Parse filter expressions into syntax trees.

This is a recursive descent parser for the published PEG grammar, so it takes the first
alternative that matches. On failure, it reports the furthest position reached and the
tokens expected there: ``1:2 (1): no match found, expected: ...`` (line, column, byte
offset). Some rules report a specific error after a partial match, such as ``1:11 (10):
rule "grouping": Unmatched parentheses``. If there are such errors, only they are
reported, in the order in which they occurred.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from enum import StrEnum

import msgspec

from pyconsul_support.formats.goescapes import unescaped

EXPRESSION_CHARS_MAX = 64 * 1024
DEPTH_MAX = 60
"""Maximum nesting of parentheses and ``not``; each level uses six stack frames."""
_TERMS_PER_OPERAND = 4
"""The terms that a comparison, a ``not`` or a pair of parentheses counts as."""
_TERMS_PER_SLOW_COMPARISON = 8
"""The additional terms for a comparison that ``_PLAIN_COMPARISON`` does not match."""
_TERMS_PER_ERROR = 32
_ESCAPES_PER_TERM = 4

_BLANK = re.compile(r"[ \t\r\n]+")
_JOINT = re.compile(r"[ \t\r\n]++(and|or)(?=[ \t\r\n])")
_IDENT = re.compile(r"[a-zA-Z][a-zA-Z0-9_]*")
_NUMBER = re.compile(r"-?(?:0|([1-9][0-9]*))(\.[0-9]+)?")
_STRING = re.compile(r'(`[^`]*)`?|("[^"]*)"?')
_WORD = re.compile(r"""[^\s()"`=!]+""")
_LENIENT_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"', re.DOTALL)
_PLAIN_COMPARISON = re.compile(
    r"""
    (?: (?P<selector>SELECTOR)
        (?: BLANK*+ (?P<sign>[=!]=) BLANK*+
          | BLANK++ (?P<not_word>not BLANK++)? (?P<word>contains|matches) BLANK++ )
        (?P<value>VALUE)
      | (?P<member>VALUE) BLANK++ (?P<not_in>not BLANK++)? in BLANK++
        (?P<container>SELECTOR) )
    (?= BLANK++ (?:and|or) BLANK | BLANK*+ (?P<close>\)) )
    """.replace("SELECTOR", r"""NAME(?:\.NAME|\["[^"\\\n]*+"\])*+""")
    .replace(
        "VALUE",
        r"""NAME(?:\.NAME)*+|-?(?:0|[1-9][0-9]*+)(?:\.[0-9]++)?|"[^"\\\n]*+"|`[^`]*+`""",
    )
    .replace("NAME", "[a-zA-Z][a-zA-Z0-9_]*+")
    .replace("BLANK", r"[ \t\r\n]"),
    re.VERBOSE,
)
"""A comparison without escapes that more valid text follows.

No syntax error can be located inside it, so the parser need not track what it expected.
That makes a long list of comparisons three times as fast.
"""
_SELECTOR_PART = re.compile(r'(\w+)|"([^"]*)"')

_BLANK_CLASS = "[ \\t\\r\\n]"
_VALUE_STARTS = ('"-"', '"0"', '"\\""', '"`"', "[1-9]", "[a-zA-Z]")


class Operator(StrEnum):
    """The match operators; each value is the name used in error messages."""

    EQUAL = "Equal"
    NOT_EQUAL = "Not Equal"
    IN = "In"
    NOT_IN = "Not In"
    IS_EMPTY = "Is Empty"
    IS_NOT_EMPTY = "Is Not Empty"
    MATCHES = "Matches"
    NOT_MATCHES = "Not Matches"


class Match(msgspec.Struct, frozen=True):
    """A comparison in a parsed filter expression, such as ``Port == 80``.

    ``selector`` is the field's path. ``value`` is the value's text, or ``""`` for the
    operator ``is empty``.
    """

    selector: tuple[str, ...]
    operator: Operator
    value: str


class Not(msgspec.Struct, frozen=True):
    """The negation (``not``) of an expression."""

    inner: Expression


class AllOf(msgspec.Struct, frozen=True):
    """The conjunction (``and``) of two or more expressions."""

    parts: tuple[Expression, ...]


class AnyOf(msgspec.Struct, frozen=True):
    """The disjunction (``or``) of two or more expressions."""

    parts: tuple[Expression, ...]


Expression = Match | Not | AllOf | AnyOf
_Rule = Callable[[], Expression | None]
_Joint = type[AllOf] | type[AnyOf]


class ExpressionError(ValueError):
    """A filter expression has invalid syntax or does not fit the record type."""


class TooManyTermsError(ExpressionError):
    """A filter expression has more terms than the caller allows."""


class _Parser:
    def __init__(self, text: str, max_terms: int) -> None:
        self.text = text
        self.terms_left = max_terms
        self.at: int = 0
        self.depth = 0
        self.open_groups = 0
        self.blank_start = self.blank_end = -1
        self.furthest: int = 0
        self.expected: set[str] = set()
        self.rule_errors: dict[str, None] = {}

    def parse(self) -> Expression:
        self.whitespace(needed=False)
        tree = self.or_expression()
        if self.rule_errors:
            raise ExpressionError("\n".join(self.rule_errors))
        if tree is None:
            raise self.error()
        self.whitespace(needed=False)
        if self.at < len(self.text):
            self.miss("EOF")
            raise self.error()
        return tree

    def count_terms(self, count: int) -> None:
        self.terms_left -= count
        if self.terms_left < 0:
            raise TooManyTermsError("the expression has too many terms")

    # -- error tracking

    def miss(self, *expected: str) -> None:
        if self.at > self.furthest:
            self.furthest = self.at
            self.expected.clear()
        if self.at == self.furthest:
            self.expected.update(expected)

    def rule_error(self, rule: str, text: str) -> None:
        self.count_terms(_TERMS_PER_ERROR)
        self.rule_errors[f'{self.position(self.at)}: rule "{rule}": {text}'] = None

    def position(self, at: int) -> str:
        before = self.text[:at]
        line = before.count("\n") + 1
        column = at - (before.rfind("\n") + 1) + 1
        return f"{line}:{column} ({len(before.encode('utf-8', 'surrogateescape'))})"

    def error(self) -> ExpressionError:
        names = sorted(self.expected - {"EOF"})
        if "EOF" in self.expected:
            names.append("EOF")
        listed = ", ".join(names[:-1]) + " or " if len(names) > 1 else ""
        return ExpressionError(
            f"{self.position(self.furthest)}: no match found, expected: "
            f"{listed}{names[-1]}"
        )

    # -- tokens ------------------------------------------------------------

    def whitespace(self, *, needed: bool) -> bool:
        start = self.at
        # The alternatives of a rule skip the same whitespace up to eight times.
        if start == self.blank_start:
            self.at = self.blank_end
        else:
            if blank := _BLANK.match(self.text, start):
                self.at = blank.end()
            self.blank_start, self.blank_end = start, self.at
            self.miss(_BLANK_CLASS)
        return self.at > start or not needed

    def word(self, text: str) -> bool:
        if self.text.startswith(text, self.at):
            self.at += len(text)
            return True
        if self.at >= self.furthest:
            self.miss(f'"{text}"')
        return False

    def words(self, *texts: str) -> bool:
        """Consume the given keywords from the input, each preceded by whitespace.

        Return whether all of them were found. If not, the parser's position is left
        unchanged.
        """
        start = self.at
        for text in texts:
            if not (self.whitespace(needed=True) and self.word(text)):
                self.at = start
                return False
        return True

    def joint(self, keyword: str) -> bool:
        """Consume ``and`` or ``or``; no syntax error can be located at a valid one."""
        match = _JOINT.match(self.text, self.at)
        if match is None:
            return self.words(keyword)
        self.at = match.end()
        return match[1] == keyword

    # -- rules -------------------------------------------------------------

    def or_expression(self) -> Expression | None:
        return self.joined("or", self.and_expression, AnyOf)

    def and_expression(self) -> Expression | None:
        return self.joined("and", self.negated, AllOf)

    def joined(self, keyword: str, rule: _Rule, kind: _Joint) -> Expression | None:
        first = rule()
        if first is None:
            return None
        parts = [first]
        while True:
            start = self.at
            following = None
            if self.joint(keyword) and self.whitespace(needed=True):
                following = rule()
            if following is None:
                self.at = start
                return first if len(parts) == 1 else kind(tuple(parts))
            parts.append(following)

    def negated(self) -> Expression | None:
        start = self.at
        self.count_terms(_TERMS_PER_OPERAND)
        self.depth += 1
        if self.depth > DEPTH_MAX:
            raise ExpressionError("the expression nests too deeply")
        tree = None
        if self.word("not") and self.whitespace(needed=True):
            inner = self.negated()
            tree = None if inner is None else Not(inner)
        if tree is None:
            self.at = start
            tree = self.group()
        self.depth -= 1
        return tree

    def group(self) -> Expression | None:
        start = self.at
        if self.word("("):
            self.whitespace(needed=False)
            self.open_groups += 1
            tree = self.or_expression()
            self.open_groups -= 1
            if tree is not None:
                self.whitespace(needed=False)
                if self.word(")"):
                    return tree
                self.rule_error("grouping", "Unmatched parentheses")
            self.at = start
            return None
        if comparison := self.plain_comparison():
            return comparison
        self.count_terms(_TERMS_PER_SLOW_COMPARISON)
        return self.selector_first() or self.value_first()

    def plain_comparison(self) -> Match | None:
        match = _PLAIN_COMPARISON.match(self.text, self.at)
        if match is None or (match["close"] and not self.open_groups):
            return None
        if sign := match["sign"]:
            operator = Operator.EQUAL if sign == "==" else Operator.NOT_EQUAL
        elif match["word"] == "matches":
            operator = Operator.NOT_MATCHES if match["not_word"] else Operator.MATCHES
        elif match["not_word"] or match["not_in"]:
            operator = Operator.NOT_IN
        else:
            operator = Operator.IN
        parts = _SELECTOR_PART.findall(match["selector"] or match["container"])
        self.count_terms(len(parts) - 1)
        value = match["value"] or match["member"]
        self.at = match.end()
        selector = tuple([name or key for name, key in parts])
        return Match(selector, operator, value[1:-1] if value[0] in '"`' else value)

    def selector_first(self) -> Expression | None:
        start = self.at
        selector = self.selector()
        if selector is not None:
            operator = self.comparison()
            if operator is not None:
                value = self.value()
                if value is not None:
                    return Match(selector, operator, value)
            elif self.words("is"):
                if self.words("empty"):
                    return Match(selector, Operator.IS_EMPTY, "")
                if self.words("not", "empty"):
                    return Match(selector, Operator.IS_NOT_EMPTY, "")
        self.at = start
        return None

    def comparison(self) -> Operator | None:
        start = self.at
        self.whitespace(needed=False)
        for sign, operator in (("==", Operator.EQUAL), ("!=", Operator.NOT_EQUAL)):
            if self.word(sign):
                self.whitespace(needed=False)
                return operator
        self.at = start
        for words, operator in (
            (("contains",), Operator.IN),
            (("not", "contains"), Operator.NOT_IN),
            (("matches",), Operator.MATCHES),
            (("not", "matches"), Operator.NOT_MATCHES),
        ):
            if self.words(*words) and self.whitespace(needed=True):
                return operator
            self.at = start
        return None

    def value_first(self) -> Expression | None:
        start = self.at
        value = self.value()
        if value is not None:
            for words, operator in (
                (("in",), Operator.IN),
                (("not", "in"), Operator.NOT_IN),
            ):
                before = self.at
                if self.words(*words) and self.whitespace(needed=True):
                    selector = self.selector()
                    if selector is not None:
                        return Match(selector, operator, value)
                    self.rule_error("match", "Invalid selector")
                self.at = before
        self.at = start
        return None

    def selector(self) -> tuple[str, ...] | None:
        first = self.ident()
        if first is None:
            return None
        parts = [first]
        while True:
            part = self.selector_part()
            if part is None:
                return tuple(parts)
            self.count_terms(1)
            parts.append(part)

    def ident(self) -> str | None:
        match = _IDENT.match(self.text, self.at)
        if not match:
            self.miss("[a-zA-Z]")
            return None
        self.at = match.end()
        self.miss("[a-zA-Z0-9_]")
        return match.group()

    def selector_part(self) -> str | None:
        start = self.at
        if self.word("."):
            part = self.ident()
            if part is not None:
                return part
        elif self.word("["):
            self.whitespace(needed=False)
            text = self.string()
            if text is not None:
                self.whitespace(needed=False)
                if self.word("]"):
                    return text
                self.rule_error("index", "Unclosed index expression")
            else:
                self.rule_error("index", "Invalid index")
        self.at = start
        return None

    def value(self) -> str | None:
        selector = self.selector()
        if selector is not None:
            return ".".join(selector)
        text = self.number()
        if text is None:
            text = self.string()
        if text is None:
            self.miss(*_VALUE_STARTS)
        return text

    def number(self) -> str | None:
        start = self.at
        match = _NUMBER.match(self.text, start)
        if match is None:
            if self.text.startswith("-", start):
                self.at += 1
                self.miss('"0"', "[1-9]")
                self.at = start
            return None
        self.at = match.end()
        if match[1] or match[2]:
            self.miss("[0-9]")
        if not match[2]:
            self.miss('"."')
        if self.text[self.at : self.at + 1] in " \t\r\n)":
            return match.group()
        self.rule_error("number", "Invalid number literal")
        self.at = start
        return None

    def string(self) -> str | None:
        start = self.at
        match = _STRING.match(self.text, start)
        if match is None:
            self.miss('"\\""', '"`"')
            return None
        raw, quoted = match.groups()
        if match.group() in (raw, quoted):
            self.at = match.end()
            self.rule_error("string", "Unterminated string literal")
            self.at = start
            return None
        if quoted:
            self.count_terms(quoted.count("\\") // _ESCAPES_PER_TERM)
        text = raw[1:] if raw else _unquote(quoted[1:])
        if text is None:
            self.rule_error("string", "invalid syntax")
        self.at = match.end()
        return text or ""


class _LenientParser(_Parser):
    def plain_comparison(self) -> None:
        return None

    def whitespace(self, *, needed: bool) -> bool:
        if super().whitespace(needed=needed):
            return True
        adjacent = self.text[max(self.at - 1, 0) : self.at + 1]
        return any(mark in adjacent for mark in '()"`')

    def value(self) -> str | None:
        match = _WORD.match(self.text, self.at)
        if match is None:
            return self.string()
        self.at = match.end()
        return match[0]

    def string(self) -> str | None:
        match = _LENIENT_QUOTED.match(self.text, self.at)
        if match is None:
            return super().string()
        self.at = match.end()
        text = _unquote(match[1])
        if text is None:
            # Except for these three, an escaped character stands for itself.
            escapes = {"n": "\n", "t": "\t", "r": "\r"}
            text = re.sub(
                r"\\(.)", lambda escape: escapes.get(escape[1], escape[1]), match[1]
            )
        return text


def _unquote(text: str) -> str | None:
    """Decode Go escapes; return ``None`` for an invalid escape or a raw newline.

    The grammar ends a string at the first double quote, so a string that contains one
    must be written in backquotes.
    """
    return None if "\n" in text else unescaped(text)


def parse(
    text: str, *, lenient: bool = False, max_terms: int = sys.maxsize
) -> Expression:
    """Parse an expression into a tree; raise ``ExpressionError`` if it is invalid.

    ``lenient`` is for filters in the companion tools' configuration files. It accepts
    three things that Consul rejects: unquoted values such as ``app/web``, escaped
    quotes, and missing whitespace next to quotes and parentheses.

    ``max_terms`` bounds the parsing time. A comparison counts as 4 terms (12 with
    escapes or ``is``), and each further part of a selector as 1. More terms raise
    ``TooManyTermsError``.
    """
    if len(text) > EXPRESSION_CHARS_MAX:
        raise ExpressionError(
            f"the expression is too long (over {EXPRESSION_CHARS_MAX} characters)"
        )
    return (_LenientParser if lenient else _Parser)(text, max_terms).parse()
