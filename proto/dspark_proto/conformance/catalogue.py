"""Collects the conformance cases of all modules in `cases`, and selects cases by role and id.

An id such as DSP2-ROW-100 is unique. Its three letters name the case's family.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from functools import lru_cache

from .cases import (
    control,
    drafter_auth,
    drafter_bare,
    drafter_dense,
    drafter_draws,
    drafter_edges,
    drafter_final_norm,
    drafter_frame,
    drafter_hello,
    drafter_link,
    drafter_rounds,
    drafter_silence,
    drafter_slots,
    drafter_tokens,
    drafter_version,
    frame,
    join_link,
    join_pairing,
    join_task,
    verifier_auth,
    verifier_commit,
    verifier_context,
    verifier_dense,
    verifier_final_norm,
    verifier_hello,
    verifier_link,
    verifier_ranks,
    verifier_reply,
    verifier_step,
    verifier_tokens,
    verifier_traffic,
    verifier_version,
)
from .record import Case, CaseFamily, Role

_MODULES = (
    frame,
    control,
    drafter_frame,
    drafter_hello,
    drafter_auth,
    drafter_slots,
    drafter_rounds,
    drafter_dense,
    drafter_draws,
    drafter_edges,
    drafter_link,
    drafter_silence,
    drafter_version,
    verifier_reply,
    verifier_dense,
    verifier_hello,
    verifier_auth,
    verifier_version,
    verifier_link,
    verifier_context,
    verifier_commit,
    verifier_step,
    verifier_traffic,
    verifier_ranks,
    drafter_bare,
    drafter_tokens,
    verifier_tokens,
    drafter_final_norm,
    verifier_final_norm,
    join_pairing,
    join_link,
    join_task,
)


@lru_cache(maxsize=1)
def all_cases() -> tuple[Case, ...]:
    """Return every case, sorted by id."""
    families = [value for module in _MODULES for value in vars(module).values() if isinstance(value, CaseFamily)]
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
