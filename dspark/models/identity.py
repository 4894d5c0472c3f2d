"""The identity of a served model, which says whether two servers answer a request from the same model.

It has a digest for each *part*, so that a difference can be named. `dspark.targets.identification` computes them.
A server reports its identity as a text in /version and in `HEADER`, and part by part among its *facts*, which are the
object `engine` of /ready.

Invariant: a part that one side does not know is no difference. vLLM reports none, a GGUF's config and tokenizer are in
its weights, and a replica that is short of memory loads no image encoder.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct

HEADER = "x-dspark-model-identity"
"""The header of each successful POST that names the model which has answered."""
FIRST_WEIGHTS_FACT = "first_weights_digest"
"""The fact with the digest of the weights that a server has started with, if a trainer can replace them."""
_PART_IN_TEXT = re.compile(r"(\w+)=(\w+)")


class IdentityPart(NamedTuple):
    """One part of the identity."""

    name: str
    title: str
    """Its name in a message, in the plural."""
    files: str
    """The files that it comes from, for the remedy in a message."""
    flags: tuple[str, ...] = ()
    """The options that change it. Replicas with different values of these differ on purpose."""

    @property
    def fact(self) -> str:
        """Its key in a server's facts."""
        return f"{self.name}_digest"


WEIGHTS = IdentityPart("weights", "weights", "files")
CONFIG = IdentityPart("config", "model configs", "config.json")
TOKENIZER = IdentityPart("tokenizer", "tokenizers", "tokenizer.json and tokenizer_config.json")
ENCODER = IdentityPart("encoder", "image encoders", "mmproj file", ("--mmproj",))
TEMPLATE = IdentityPart(
    "template", "chat templates", "template", ("--chat-template-file", "--default-chat-template-kwargs")
)
DEFAULTS = IdentityPart(
    "defaults",
    "sampling defaults",
    "generation_config.json",
    (
        "--generation-config",
        "--override-generation-config",
        "--temperature",
        "--top-p",
        "--top-k",
        "--min-p",
        "--presence-penalty",
        "--frequency-penalty",
        "--repetition-penalty",
        "--repeat-penalty",
        "--max-tokens",
        "--reasoning-budget",
        "--logprobs-mode",
    ),
)
PARTS = (WEIGHTS, CONFIG, TOKENIZER, ENCODER, TEMPLATE, DEFAULTS)


class ModelIdentity(Struct, frozen=True):
    """The digests of a model's known parts, by the parts' names. It is false if it has none."""

    digests: Mapping[str, str] = {}

    @classmethod
    def of(cls, digests: Mapping[IdentityPart, str | None]) -> ModelIdentity:
        """Return the identity with these digests, of which None stands for an unknown part."""
        return cls({part.name: digest for part in PARTS if (digest := digests.get(part))})

    @classmethod
    def from_facts(cls, facts: Mapping[str, object]) -> ModelIdentity:
        """Return the identity of the files that a server has started with, by which replicas are compared.

        A trainer's checkpoint does not count, since a replica that restarts gets it only after it has joined.
        """
        identity = cls.answering(facts)
        first_weights_digest = facts.get(FIRST_WEIGHTS_FACT)
        return identity.replacing({WEIGHTS: str(first_weights_digest)}) if first_weights_digest else identity

    @classmethod
    def answering(cls, facts: Mapping[str, object]) -> ModelIdentity:
        """Return the identity of the model that a server with these facts answers from now."""
        return cls({part.name: str(digest) for part in PARTS if (digest := facts.get(part.fact))})

    @classmethod
    def parse(cls, text: str) -> ModelIdentity:
        """Return the identity whose `str` is `text`."""
        return cls(dict(_PART_IN_TEXT.findall(text)))

    def __str__(self) -> str:
        return ",".join(f"{name}={digest}" for name, digest in self.digests.items())

    def __bool__(self) -> bool:
        return bool(self.digests)

    def get(self, part: IdentityPart) -> str | None:
        return self.digests.get(part.name)

    def as_facts(self) -> dict[str, str]:
        return {part.fact: digest for part in PARTS if (digest := self.get(part))}

    def replacing(self, digests: Mapping[IdentityPart, str | None]) -> ModelIdentity:
        """Return the identity with other digests for some parts. None makes a part unknown."""
        return self.of({part: self.get(part) for part in PARTS} | dict(digests))


def describe_difference(*identities: ModelIdentity) -> str:
    """Return the parts in which the models differ, such as "weights and tokenizers", or "" if they are the same."""
    differing_parts = [part for part in PARTS if len({identity.get(part) for identity in identities} - {None}) > 1]
    return " and ".join(part.title for part in differing_parts)
