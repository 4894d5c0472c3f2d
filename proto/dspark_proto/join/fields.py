"""What all messages of the join protocol are made of, and its one error."""

from typing import Annotated, Final

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

NAME_CHARACTERS: Final = 63
TEXT_CHARACTERS: Final = 1000
DRAFTS, PIECE = "drafts", "piece"
"""Services: the guest's worker, and bytes of the host's task."""


class JoinError(Exception):
    """The peer has broken the protocol, or has left. It costs that pairing attempt or that link, and nothing else."""


class JoinRecord(BaseModel):
    """The base of all messages and their parts. Unknown fields are ignored, so that a later release can add some."""

    model_config = ConfigDict(strict=True, frozen=True, extra="ignore", allow_inf_nan=False)


def shown(text: str) -> str:
    """Sanitize `text` into a `Text`: one line of limited length, without control characters."""
    return "".join(one if one.isprintable() else " " for one in text[:TEXT_CHARACTERS])


Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$", max_length=NAME_CHARACTERS)]
Text = Annotated[str, Field(max_length=TEXT_CHARACTERS), AfterValidator(shown)]
Count = Annotated[int, Field(ge=0, lt=2**63)]
Digest = Annotated[bytes, Field(min_length=32, max_length=32)]
"""SHA-256."""
Key = Annotated[bytes, Field(min_length=32, max_length=32)]
"""A public CURVE key."""
