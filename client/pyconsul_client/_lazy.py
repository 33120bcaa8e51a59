"""Stand-ins for modules that others import and short commands do not use.

A module that is imported within :func:`later` keeps the stand-ins; the real modules are
imported when something of them is used.
"""

from __future__ import annotations

import sys
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Generator


class _LaterObject(type):
    """Makes stand-ins for a class or function: of the module ``home``, by its name."""

    home: str

    def _real(cls) -> type:
        return getattr(import_module(cls.home), cls.__name__)

    def __getattr__(cls, name: str) -> object:
        return getattr(cls._real(), name)

    def __call__(cls, *arguments: object, **named: object) -> object:
        return cls._real()(*arguments, **named)

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, cls._real())


class _LaterModule(ModuleType):
    """Stands in for a module until something of it is used."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("__"):  # The import system asks what kind of module it is.
            raise AttributeError(name)
        _forget(self)
        return getattr(import_module(self.__name__), name)


def _forget(module: ModuleType) -> None:
    if sys.modules.get(module.__name__) is module:
        del sys.modules[module.__name__]


@contextmanager
def later(**names: str) -> Generator[None]:
    """Put stand-ins in the place of modules that nobody has imported yet.

    ``names`` has for each the classes and functions that are named during the import.
    """
    made: list[ModuleType] = []
    for module, objects in names.items():
        if module in sys.modules:
            continue
        stand_in = sys.modules[module] = _LaterModule(module)
        for one in objects.split():
            setattr(stand_in, one, _LaterObject(one, (), {"home": module}))
        made.append(stand_in)
    try:
        yield
    finally:
        for stand_in in made:
            _forget(stand_in)
