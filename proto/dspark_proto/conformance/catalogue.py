"""Collects the conformance cases of all modules in `cases`, and selects cases by role and id.

An id such as DSP2-ROW-100 is unique. Its three letters name the case's family.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from functools import lru_cache
from importlib import import_module
from pkgutil import iter_modules

from . import cases as cases_package
from .record import Case, CaseFamily, Role


@lru_cache(maxsize=1)
def all_cases() -> tuple[Case, ...]:
    """Return every case, sorted by id."""
    modules = [
        import_module(f".{found.name}", cases_package.__name__) for found in iter_modules(cases_package.__path__)
    ]
    families = [value for module in modules for value in vars(module).values() if isinstance(value, CaseFamily)]
    cases = sorted((case for family in families for case in family.cases), key=lambda case: case.id)
    assert len({case.id for case in cases}) == len(cases), "a case id is used twice"
    return tuple(cases)


def select(role: Role | None = None, patterns: Iterable[str] = (), exclude: Iterable[str] = ()) -> tuple[Case, ...]:
    """Return a role's cases whose id matches ``patterns`` (``DSP2-ROW-*``, or just ``ROW``) but not ``exclude``."""
    include_globs = [_glob(text) for text in patterns]
    exclude_globs = [_glob(text) for text in exclude]
    return tuple(
        case
        for case in all_cases()
        if (role is None or case.role is role)
        and (not include_globs or any(fnmatchcase(case.id, pattern) for pattern in include_globs))
        and not any(fnmatchcase(case.id, pattern) for pattern in exclude_globs)
    )


def _glob(pattern: str) -> str:
    return f"DSP2-{pattern}-*" if len(pattern) == 3 and pattern.isalpha() else pattern
