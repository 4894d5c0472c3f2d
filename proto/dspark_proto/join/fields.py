"""The base class, field types and error of the join protocol, by which a guest joins a host."""

from typing import Annotated, Final

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

NAME_CHARACTERS: Final = 63
TEXT_CHARACTERS: Final = 1000
# The names of two services, to which a stream can be opened.
DRAFTS = "drafts"  # the guest's draft worker
PIECE = "piece"  # the download of a piece of a model file from the host


class JoinError(Exception):
    """The peer has broken the protocol, or has left. It ends only that pairing attempt or that link."""


class JoinRecord(BaseModel):
    """The base of all messages and their parts. Unknown fields are ignored, so that a later release can add some."""

    model_config = ConfigDict(strict=True, frozen=True, extra="ignore", allow_inf_nan=False)


def sanitize_text(text: str) -> str:
    """Sanitize `text` into a `Text`: one line of limited length, without control characters."""
    return "".join(character if character.isprintable() else " " for character in text[:TEXT_CHARACTERS])


Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$", max_length=NAME_CHARACTERS)]
Text = Annotated[str, Field(max_length=TEXT_CHARACTERS), AfterValidator(sanitize_text)]
Count = Annotated[int, Field(ge=0, lt=2**63)]
Digest = Annotated[bytes, Field(min_length=32, max_length=32)]
"""A SHA-256 hash."""
Key = Annotated[bytes, Field(min_length=32, max_length=32)]
"""A public key of CURVE, ZeroMQ's encryption."""
