"""Gives a function or class of the user private copies of the variables outside it that its code uses.

Running its module again would also give fresh variables. But that repeats all else that the module does, such as
loading data or registering an environment, and is not possible in a notebook.
"""

import copy
import dis
import gc
import random
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np

_UNSET = object()
_GLOBAL_GENERATORS = [getattr(module.random, "__self__", None) for module in (random, np.random)]


class _Variable(NamedTuple):
    """An entry of a dict of globals, or an attribute of a class, a function or a closure's cell."""

    owner: Any
    name: str

    def read(self) -> Any:
        if isinstance(self.owner, dict | type):
            return (self.owner if isinstance(self.owner, dict) else vars(self.owner)).get(self.name, _UNSET)
        with suppress(ValueError):  # An empty cell.
            return getattr(self.owner, self.name)
        return _UNSET

    def exchange(self, value: Any) -> Any:
        """Set the variable, and return its previous value."""
        if (previous := self.read()) is value:
            pass
        elif isinstance(self.owner, dict):
            self.owner.pop(self.name) if value is _UNSET else self.owner.update({self.name: value})
        else:
            delattr(self.owner, self.name) if value is _UNSET else setattr(self.owner, self.name, value)
        return previous


class PrivateVariables:
    """Copies of the globals, class attributes, closures and default arguments that `module.name` can reach.

    Inside a `with` block the copies take the place of the originals. Installed packages are left alone, except the
    package of `module`.

    Attributes:
        shared: Names of the variables whose values cannot be copied.
    """

    def __init__(self, module: ModuleType, name: str) -> None:
        search = _Search(module, name)
        self._variables, self._values, self.shared = list[_Variable](), list[Any](), list[str]()
        memo = search.constants
        for variable in search.variables.values():
            value = private = variable.read()
            try:
                # A failed copy leaves incomplete objects in its memo.
                private, memo = copy.deepcopy(value, attempt := dict(memo)), attempt
            except Exception:
                self.shared.append(variable.name)
            if type(value) is type(_names_in):  # The results that `functools.cache` holds cannot be copied.
                self.shared.append(variable.name)
            if private is not value or variable.name in search.assigned:
                self._variables.append(variable)
                self._values.append(private)

    def __enter__(self) -> None:
        self._values = list(map(_Variable.exchange, self._variables, self._values))

    def __exit__(self, *exception: object) -> None:
        self.__enter__()


class _Search:
    """Follows the names in the user's code, from one variable of a module.

    Attributes:
        variables: Variables that the code may use.
        assigned: Names to which the code may assign.
        constants: Objects that must keep their identity, as a memo of `copy.deepcopy`.
    """

    def __init__(self, module: ModuleType, name: str) -> None:
        self._package, self._names, self.assigned = module.__name__.partition(".")[0], {name}, {"cell_contents"}
        self.variables: dict[tuple[int, str], _Variable] = {}
        self.constants: dict[int, Any] = {id(each): each for each in _GLOBAL_GENERATORS}
        num_names = 0
        # A name that is found late may belong to a module or class that was visited early.
        while num_names < (num_names := len(self._names)):
            pending, seen = [module], dict[int, Any]()
            while pending:
                if id(value := pending.pop()) not in seen:
                    seen[id(value)] = value
                    pending += self._visit(value)

    def _visit(self, value: Any) -> Iterator[Any]:
        """Record the variables of an object, and yield the objects that it refers to."""
        kind = type(value)
        if issubclass(kind, ModuleType) or kind is object:
            self.constants[id(value)] = value
            if kind is not object and self._is_own(value.__name__):
                yield from self._add(vars(value), *self._names)
        elif issubclass(kind, type):
            if self._is_own(value.__module__):
                methods = {name: each for name, each in vars(value).items() if hasattr(type(each), "__get__")}
                yield from (each for name, each in methods.items() if name in self._names or name.startswith("__"))
                yield from self._add(value, *(self._names - methods.keys()))
                yield from value.__bases__
        elif kind is not FunctionType:
            yield from gc.get_referents(value)
        elif not self._is_own(value.__globals__.get("__name__")):
            yield from value.__closure__ or ()  # A package's decorator may hold a function of the user.
        else:
            names, assigned = _names_in(value.__code__)
            self._names |= names
            self.assigned |= assigned
            yield from self._add(value.__globals__, *names)
            yield from self._add(value, "__dict__", "__defaults__", "__kwdefaults__")
            for cell in value.__closure__ or ():
                yield from self._add(cell, "cell_contents")

    def _add(self, owner: Any, *names: str) -> Iterator[Any]:
        for name in names:
            yield self.variables.setdefault((id(owner), name), _Variable(owner, name)).read()

    def _is_own(self, module: Any) -> bool:
        package, path = str(module).partition(".")[0], str(getattr(sys.modules.get(module), "__file__", None) or "")
        is_installed = package in {*sys.stdlib_module_names, "galampi"} or "-packages" in path
        return package == self._package or (path.endswith(".py") and not is_installed)


@cache
def _names_in(code: CodeType) -> tuple[frozenset[str], frozenset[str]]:
    """Return the globals and attributes that code and its inner functions use, and those that they assign."""
    names = frozenset(name for name in code.co_names if not name.startswith("__"))
    assigned = frozenset(each.argval for each in dis.get_instructions(code) if each.opname.startswith("STORE_"))
    inner = [_names_in(each) for each in code.co_consts if isinstance(each, CodeType)]
    return names.union(*(each[0] for each in inner)), assigned.union(*(each[1] for each in inner))
