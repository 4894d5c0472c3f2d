"""Mutation testing for the conformance suite: protocol implementations with one planted bug each.

The suite's self-test runs its cases against every mutant, to show that the cases can fail. A mutant is a correct
reference implementation, changed in one of three ways:

- An *incoming filter* edits frames before the reference sees them. Repairing an invalid frame simulates a missing
  check, and dropping a valid one simulates a missing feature.
- An *outgoing filter* corrupts the frames that the reference sends.
- A subclass or a patch replaces one method.

Each module lists its mutants in tables of (name, description of the bug, filter or factory). Users type the names, so
they must not change. Words in capitals are the messages of proto/SPEC.md.
"""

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
    """Return all mutants."""
    mutants = (
        *codec_mutants(),
        *drafter_mutants(),
        *bare_mutants(),
        *verifier_mutants(),
        *token_mutants(),
        *final_norm_mutants(),
        *joining_mutants(),
    )
    assert len({mutant.name for mutant in mutants}) == len(mutants), "a mutant's name is used twice"
    return mutants
