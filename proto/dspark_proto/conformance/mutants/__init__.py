"""The gallery: peers with one planted bug each, which the cases must find.

A mutant is a reference peer behind a shell that changes frames on their way in or out (as if the peer did not check, or
answered wrongly), or a reference peer with one method replaced.
"""

from __future__ import annotations

from .bare import bare_mutants
from .codec import codec_mutants
from .drafter import drafter_mutants
from .final_norm import final_norm_mutants
from .joining import joining_mutants
from .mutant import Mutant
from .tokens import token_mutants
from .verifier import verifier_mutants

__all__ = ("Mutant", "gallery")


def gallery() -> tuple[Mutant, ...]:
    """Every mutant."""
    found = (
        *codec_mutants(),
        *drafter_mutants(),
        *bare_mutants(),
        *verifier_mutants(),
        *token_mutants(),
        *final_norm_mutants(),
        *joining_mutants(),
    )
    assert len({mutant.name for mutant in found}) == len(found), "a mutant's name is used twice"
    return found
