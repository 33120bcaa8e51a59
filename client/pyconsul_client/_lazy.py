"""Lazy placeholders for modules that a dependency imports but rarely uses.

A dependency that is imported inside a :func:`later` block gets the placeholders instead
of the real modules. Each real module is imported on first use.
"""

from __future__ import annotations

import sys
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Generator


class _LazyObject(type):
    """Metaclass of a placeholder for a class or function that is not imported yet.

    Using the placeholder imports the real object from the module named ``home``.
    """

    home: str

    def _real(cls) -> type:
        return getattr(import_module(cls.home), cls.__name__)

    def __getattr__(cls, name: str) -> object:
        return getattr(cls._real(), name)

    def __call__(cls, *arguments: object, **named: object) -> object:
        return cls._real()(*arguments, **named)

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, cls._real())


class _LazyModule(ModuleType):
    """A placeholder that imports the real module on first attribute access."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("__"):  # The import system probes dunder attributes.
            raise AttributeError(name)
        _forget(self)
        return getattr(import_module(self.__name__), name)


def _forget(module: ModuleType) -> None:
    if sys.modules.get(module.__name__) is module:
        del sys.modules[module.__name__]


@contextmanager
def later(**names: str) -> Generator[None]:
    """Return a context manager that defers the import of the given modules.

    Each keyword argument names a module. Its value is a space-separated list of the
    names that the block imports from that module, as in ``later(uuid="UUID")``. Inside
    the block, importing the module gives a placeholder that loads the real module on
    first use. Modules that are already imported are not affected.
    """
    placeholders: list[ModuleType] = []
    for module, objects in names.items():
        if module in sys.modules:
            continue
        placeholder = sys.modules[module] = _LazyModule(module)
        for one in objects.split():
            setattr(placeholder, one, _LazyObject(one, (), {"home": module}))
        placeholders.append(placeholder)
    try:
        yield
    finally:
        for placeholder in placeholders:
            _forget(placeholder)
