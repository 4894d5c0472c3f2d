"""How the images of a prompt appear to drafters, which get neither pixels nor embeddings.

Some drafters read taps, and get those of every image token. Taps are cached by their tokens and a *salt*, as with
vLLM's `cache_salt`: in the server, and in the worker of an MTP head. But all images have the same placeholder tokens.
So two things tell images apart:

- `ImageSalt` keys each block of the verifier's tap store by the images that begin before the block's end.
- `write_placeholders` replaces an image's first placeholders by ids that depend on its content. They are valid
  token ids, so any worker accepts them.

A drafter that reads only tokens would learn nothing from placeholders, so it gets the text without them. Its context
then begins at a later position, so that the answer's positions equal the target's. The random draws depend on them.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Collection, Hashable, Iterable, MutableSequence, Sequence
from typing import Any

from msgspec import Struct

IDENTIFYING_TOKENS = 8
"""The number of an image's first tokens whose ids identify it. They hold 120 bits with a vocabulary of 32,768."""


class ImageSalt(Struct, frozen=True):
    """The salt of a prompt with images. `base` is the salt that the prompt would have without them."""

    base: Hashable
    starts: tuple[int, ...]
    """The first position of each image, in ascending order."""
    digests: tuple[bytes, ...]
    """The digests that cover each image and all images before it, with their positions."""


def add_images_to_salt(salt: Hashable, images: Iterable[tuple[int, bytes]]) -> Hashable:
    """Return the salt of a prompt with these images, each of which is given by its first position and its digest."""
    starts = []
    digests = []
    running_hash = hashlib.sha256()
    for start, digest in images:
        running_hash.update(b"%d:%d:%b" % (start, len(digest), digest))
        starts.append(start)
        digests.append(running_hash.digest())
    return ImageSalt(salt, tuple(starts), tuple(digests)) if starts else salt


def limit_salt(salt: Hashable, end: int) -> Hashable:
    """Return the salt of the first `end` tokens of a prompt, which does not depend on the images after them."""
    if not isinstance(salt, ImageSalt):
        return salt
    image_count = bisect_left(salt.starts, end)
    return (salt.base, salt.digests[image_count - 1]) if image_count else salt.base


def write_placeholders(
    tokens: MutableSequence[int],
    positions: Sequence[int],
    digest: bytes,
    vocab_size: int,
    excluded_ids: Collection[int] = (),
) -> None:
    """Overwrite an image's `positions` in `tokens` with the ids that a drafter gets. No id is among `excluded_ids`.

    The first ids are derived from the image's `digest`. The other positions repeat the token before the image, which in
    most models is a start-of-image marker, and so cannot be mistaken for text.
    """
    ids = _derive_ids(digest, vocab_size, excluded_ids)
    has_marker = positions[0] > 0 and tokens[positions[0] - 1] not in excluded_ids
    filler = tokens[positions[0] - 1] if has_marker else ids[-1]
    for index, position in enumerate(positions):
        tokens[position] = ids[index] if index < len(ids) else filler


def _derive_ids(digest: bytes, vocab_size: int, excluded_ids: Collection[int]) -> list[int]:
    """Return the ids for the first tokens of an image. Each of them depends on the whole `digest`."""
    ids: list[int] = []
    while len(ids) < IDENTIFYING_TOKENS:
        digest = hashlib.sha256(digest).digest()
        token = int.from_bytes(digest) % vocab_size
        if token not in excluded_ids:
            ids.append(token)
    return ids


class ShiftedTokens(Sequence[int]):
    """A view of a growing list of tokens, left-padded with `shift` zeros."""

    def __init__(self, tokens: list[int], shift: int) -> None:
        self._tokens = tokens
        self._shift = shift

    def __len__(self) -> int:
        return self._shift + len(self._tokens)

    def __getitem__(self, where: Any) -> Any:
        positions = range(len(self))[where]
        if isinstance(positions, int):
            return self._tokens[positions - self._shift] if positions >= self._shift else 0
        return [self._tokens[position - self._shift] if position >= self._shift else 0 for position in positions]
