"""Defines a conformance case: a requirement of SPEC.md, a bug that violates it, and a script that detects the bug.

A script reaches the testee only through a harness object, so the same case runs on every transport. Case ids are never
reused.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final

from .requirements import REQUIREMENTS

_ID: Final = re.compile(r"DSP2-[A-Z]{3}-\d{3}")

NO_TAPS: Final = "no-taps"
"""The tag of the cases for peers that draft without taps, which are the target's hidden states."""

WITH_FINAL_NORM: Final = "final-norm"
"""The tag of the cases for peers that have the tap after the final norm."""


class Level(StrEnum):
    """How binding the requirement is, in the words of RFC 2119."""

    MUST = "MUST"
    SHOULD = "SHOULD"
    MAY = "MAY"


class Role(StrEnum):
    """What the testee is: a peer of the wire, a decoder of single frames, or an end of the join protocol."""

    DRAFTER = "drafter"
    VERIFIER = "verifier"
    CODEC = "codec"
    HOST = "host"
    GUEST = "guest"


JOIN_ROLES: Final = (Role.HOST, Role.GUEST)

Script = Callable[[Any], None]
"""A case's test, which raises `CaseFailed` if the testee fails it.

It gets the harness for the case's role: `DrafterHarness`, `VerifierHarness`, `CodecHarness` or `JoinHarness`.
"""


@dataclass(frozen=True)
class Case:
    """One conformance case. ``anchor`` is the id of its requirement in SPEC.md, and ``bug`` the mistake it catches."""

    id: str
    title: str
    anchor: str
    level: Level
    role: Role
    bug: str
    script: Script = field(repr=False, compare=False)
    tags: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        assert _ID.fullmatch(self.id), self.id
        assert self.anchor in REQUIREMENTS, f"{self.id}: {self.anchor} is not in SPEC.md"

    @property
    def requirement(self) -> str:
        """The requirement's text in SPEC.md."""
        return REQUIREMENTS[self.anchor]

    @property
    def needs_secret(self) -> bool:
        """Whether the case applies only to a testee that asks for proofs of a secret."""
        return "secret" in self.tags

    @property
    def without_taps(self) -> bool:
        """Whether the case applies only to a testee that drafts without taps."""
        return NO_TAPS in self.tags

    @property
    def final_norm(self) -> bool:
        """Whether the case applies only to a testee that uses the tap after the final norm."""
        return WITH_FINAL_NORM in self.tags

    @property
    def family(self) -> str:
        """The three letters in the id that name the group of cases, such as PFX or CAN."""
        return self.id.split("-")[1]


class CaseFamily:
    """Collects the cases of one family and role; numbers are explicit, so that ids stay stable.

    ``name`` is the family's three letters, and ``tags`` are added to each of its cases.
    """

    def __init__(self, name: str, role: Role, tags: tuple[str, ...] = ()) -> None:
        self.name = name
        self._tags = tags
        self.role = role
        self.cases: list[Case] = []

    def add(
        self,
        number: int,
        title: str,
        anchor: str,
        bug: str,
        script: Script,
        *,
        level: Level = Level.MUST,
        tags: tuple[str, ...] = (),
    ) -> None:
        """Add a case, whose ``number`` never changes.

        ``anchor`` is the requirement of SPEC.md that it tests, and ``bug`` describes the mistake that it would catch.
        """
        name = f"DSP2-{self.name}-{number:03d}"
        self.cases.append(Case(name, title, anchor, level, self.role, bug, script, self._tags + tags))

    def case(
        self,
        number: int,
        title: str,
        anchor: str,
        bug: str,
        *,
        level: Level = Level.MUST,
        tags: tuple[str, ...] = (),
    ) -> Callable[[Script], Script]:
        """Return a decorator that adds its function as a case's script. The arguments are as in :meth:`add`."""

        def register(script: Script) -> Script:
            self.add(number, title, anchor, bug, script, level=level, tags=tags)
            return script

        return register
