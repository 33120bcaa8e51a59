"""Parse a Jinja2 template and the files that it refers to, in any branch."""

from __future__ import annotations

from jinja2 import Environment, TemplateNotFound, TemplateSyntaxError, nodes

from pyconsul_template.errors import TemplateError

_REFERENCES = nodes.Include, nodes.Import, nodes.FromImport, nodes.Extends


class TemplateFiles:
    """The syntax trees of one template's files."""

    def __init__(self, environment: Environment, name: str) -> None:
        self._environment = environment
        self._seen: set[str] = set()
        self.trees: dict[str, nodes.Template] = {}
        """The tree of each file by its path, starting with the template's own."""
        self.errors: list[TemplateError] = []
        """The missing files and syntax errors."""
        self.computed: list[nodes.Node] = []
        """The statements whose file is known only while the template renders."""
        if reason := self._add_first([name]):
            self.errors.append(TemplateError(name, None, reason))

    def _add_first(self, names: list[str]) -> str:
        """Parse the first file that exists; otherwise return why none was found."""
        loader = self._environment.loader
        assert loader is not None
        reasons: list[str] = []
        for name in names:
            try:
                text, path, _ = loader.get_source(self._environment, name)
            except TemplateNotFound as error:
                reasons.append(str(error))
                continue
            except (OSError, ValueError) as error:
                self.errors.append(TemplateError(name, None, str(error)))
            else:
                self._add(text, path or name)
            return ""
        return "; ".join(reasons)

    def _add(self, text: str, path: str) -> None:
        if path in self._seen:
            return
        self._seen.add(path)
        try:
            tree = self.trees[path] = self._environment.parse(text)
        except TemplateSyntaxError as error:
            self.errors.append(TemplateError(path, error.lineno, str(error.message)))
            return
        for node in tree.find_all(_REFERENCES):
            branches = _file_names(node.template)
            if branches is None:
                self.computed.append(node)
            is_optional = isinstance(node, nodes.Include) and node.ignore_missing
            for names in branches or ():
                if (reason := self._add_first(names)) and not is_optional:
                    self.errors.append(TemplateError(path, node.lineno, reason))


def _file_names(node: nodes.Expr) -> list[list[str]] | None:
    """Return the files that an expression names, or ``None`` if they are computed.

    Each branch of the expression has a list, of which the first existing file is used.
    """
    if isinstance(node, nodes.CondExpr):
        first, second = _file_names(node.expr1), node.expr2 and _file_names(node.expr2)
        return first and second and first + second
    items = node.items if isinstance(node, nodes.List | nodes.Tuple) else [node]
    names = [str(item.value) for item in items if isinstance(item, nodes.Const)]
    return [names] if len(names) == len(items) else None
