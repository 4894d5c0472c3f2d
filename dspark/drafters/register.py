"""The registry of drafter kinds. To add one, write a module that implements `DrafterKind`, and list it here."""

from dspark.drafters import draft_model, third_party
from dspark.drafters.blocks import dflash, dspark_checkpoint
from dspark.drafters.deepseek_v4 import kind as deepseek_v4
from dspark.drafters.kind import DrafterKind
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.on_llama_cpp import eagle3
from dspark.drafters.on_llama_cpp import kind as on_llama_cpp

KINDS: tuple[DrafterKind, ...] = (
    third_party,
    on_llama_cpp,
    eagle3,
    mtp,
    deepseek_v4,
    draft_model,
    dflash,
    dspark_checkpoint,
)
"""All kinds, in the order in which their `claims` is asked whether they recognise a drafter."""
METHODS = tuple(sorted({kind.METHOD for kind in KINDS if kind.METHOD}))


def kind_of(where: str, method: str | None = None) -> DrafterKind:
    """Return the first kind of `method` that claims the path or name `where`, or else the last, to report the error."""
    *others, last = (kind for kind in KINDS if method is None or kind.METHOD in (method, None))
    return next((kind for kind in others if kind.claims(where)), last)
