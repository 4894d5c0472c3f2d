"""A drafter's phrases: an n-gram index of the target's training answers, and a perceptron that weighs its matches.

A block is computed before its drafts are drawn, so a draft sees only the one just before it, through the Markov head. A
small network also retains little of what it has seen once. Counting fixes both: `native/phrases.c` looks up what
followed the last tokens, in these answers and in the request's own text, and corrects the logits. The draft
distribution that is sampled and sent is formed after that, so the output stays exact.

The file is not part of a drafter's identity: a worker that does not read it drafts for the same verifiers.
"""

from __future__ import annotations

import ctypes
import lzma
from array import array
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import safetensors.numpy
from numpy.typing import NDArray

from dspark import native
from dspark.models.config import ModelConfigError
from dspark.models.files import safetensors_file
from dspark.models.files.weight_files import PHRASES
from dspark.models.segments import Logits
from dspark.native.kernels import address_of

Floats = NDArray[np.float32]

# As in phrases.c.
ORDERS = 4
NEARBY = 16
CANDIDATES = 32
FEATURES = 28
HIDDEN = 32
OUTPUTS = 4
UNDRAFTED = -8.0
LOWEST = -16.0

BREAK = -1
"""Stands between two stretches of text."""
MAX_TOKENS = 1 << 23
_DECODER_BYTES = 1 << 27
"""Twice what `xz -9` needs. A header can ask for 4 GiB."""
_ARRAYS_IN_FILE = {
    "corpus": ("I32", np.int32),
    **dict.fromkeys(("first", "second", "leads"), ("F32", np.float32)),
}
GREEDY_REPETITION_BIAS = {2: 4.0, 3: 10.0}
SAMPLED_REPETITION_BIAS = {2: 1.0, 3: 3.0}
"""What a drafter without phrases adds to the logit of a repetition's next token, by the length of the match, before the
draft temperature (chosen on held-out texts)."""
MARGINS = (0.0, 1.0)
"""The lead that a token outside the draft vocabulary needs to be forced: (nearly greedy, sampled)."""


@dataclass(frozen=True, slots=True)
class Phrases:
    """The contents of a phrases file, whose tensors are named after these fields.

    `corpus` holds token ids and `BREAK`. The perceptron's weights are `first` [FEATURES, HIDDEN], `second` [OUTPUTS,
    HIDDEN] and `leads` [2].
    """

    corpus: NDArray[np.int32]
    first: Floats
    second: Floats
    leads: Floats

    def packed(self) -> bytes:
        """The content of the file."""
        return lzma.compress(safetensors.numpy.save(asdict(self)))


def obstacle() -> str | None:
    """Why this machine cannot look up phrases, if so."""
    choice = native.choice()
    return f"they need the compiled library ({choice.reason})" if choice.library is None else None


def read(directory: Path, vocab_size: int) -> Phrases | None:
    """Read a checkpoint's phrases, or return None if it has none. Raises ModelConfigError."""
    if not (file := directory / PHRASES).is_file():
        return None
    try:
        found = Phrases(**_arrays(_unpacked(file)))
        _check(found, vocab_size)
    except (OSError, ValueError, lzma.LZMAError) as error:
        raise ModelConfigError(f"{file} cannot be read ({error}): copy it again, or delete it to do without") from None
    return found


def _unpacked(file: Path) -> bytes:
    decoder = lzma.LZMADecompressor(memlimit=_DECODER_BYTES)
    max_bytes = 4 * MAX_TOKENS + (1 << 16)
    with file.open("rb") as opened:
        content = decoder.decompress(opened.read(max_bytes), max_bytes)
    if not decoder.eof:
        raise ValueError(f"it is cut off, or has more than {MAX_TOKENS:,} tokens")
    return content


def _arrays(content: bytes) -> dict[str, NDArray[Any]]:
    tensors = safetensors_file.parsed(np.frombuffer(content, np.uint8))
    arrays = {}
    for name, (dtype, kind) in _ARRAYS_IN_FILE.items():
        if (tensor := tensors.pop(name, None)) is None or tensor.dtype != dtype:
            raise ValueError(f"it has no tensor {name} in {dtype}")
        arrays[name] = tensor.data.reshape(-1).view(kind).reshape(tensor.shape).copy()
    if tensors:
        raise ValueError(f"its tensor {min(tensors)} is unknown")
    return arrays


def _check(found: Phrases, vocab_size: int) -> None:
    corpus = found.corpus
    if corpus.ndim != 1 or not ((corpus >= BREAK) & (corpus < vocab_size)).all():
        raise ValueError(f"corpus is no row of token ids below {vocab_size}")
    for name, shape in (("first", (FEATURES, HIDDEN)), ("second", (OUTPUTS, HIDDEN)), ("leads", (2,))):
        weights = getattr(found, name)
        if weights.shape != shape or not np.isfinite(weights).all():
            raise ValueError(f"{name} is not {shape} finite numbers in float32")


class Candidates(NamedTuple):
    """The candidate `tokens` [n] with their `features` [n, FEATURES]. `peak` is the network's largest logit."""

    tokens: NDArray[np.int32]
    features: Floats
    peak: float


_ARRAYS = (
    *("keys", "followers", "positions", "corpus", "rarity", "draft_places", "draft_ids"),
    *("first", "second", "leads", "slots", "topics", "tokens", "features"),
)


class _Native(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_void_p) for name in _ARRAYS),
        *((name, ctypes.c_int64) for name in ("places", "vocab", "draft_vocab")),
        *((name, ctypes.c_float) for name in ("peak", "confidence_logit")),
    )


class PhraseIndex:
    """A sorted index of phrases that have no `obstacle`. It is not thread-safe.

    Its methods take the network's logits; the text, of which the tokens before `end` count; the chain, which is the
    anchor and the drafts so far; and the logit of the confidence head.
    """

    def __init__(self, phrases: Phrases, draft_ids: NDArray[np.integer], vocab: int) -> None:
        library = native.choice().library
        assert library is not None
        self._library = library
        corpus = np.concatenate([np.full(NEARBY, BREAK, np.int32), phrases.corpus])
        corpus[corpus == BREAK] = vocab
        keys, positions = _sorted_places(corpus, vocab)
        rarity = -np.log((np.bincount(corpus, minlength=vocab + 1) + 1) / (len(corpus) + vocab)).astype(np.float32)
        rarity[vocab] = 0
        draft_places = np.full(vocab, -1, np.int32)
        draft_places[draft_ids] = np.arange(len(draft_ids))
        self._tokens = np.zeros(CANDIDATES, np.int32)
        self._features = np.zeros((CANDIDATES, FEATURES), np.float32)
        tables = keys, corpus[positions], positions, corpus, rarity, draft_places, draft_ids.astype(np.int32)
        scratch = np.zeros(vocab + 1, np.uint16), np.zeros(vocab + 1, np.float32), self._tokens, self._features
        weights = phrases.first, phrases.second, phrases.leads
        self._arrays = [np.require(part, requirements=["C", "A"]) for part in (*tables, *weights, *scratch)]
        self._native = _Native(*(part.ctypes.data for part in self._arrays), len(keys), vocab, len(draft_ids))
        self._address = ctypes.addressof(self._native)
        self._shape = (len(draft_ids),)

    def addresses(self) -> tuple[int, int]:
        """Return the addresses of the C structure `Phrases` and of its field `confidence_logit`."""
        return self._address, self._address + _Native.confidence_logit.offset

    def candidates(self, logits: Logits, text: array[int], end: int, chain: Sequence[int], head: float) -> Candidates:
        """What the perceptron is shown."""
        count = self._library.dspark_phrase_candidates(*self._arguments(logits, text, end, chain), head)
        return Candidates(self._tokens[:count].copy(), self._features[:count].copy(), self._native.peak)

    def rescore(
        self, logits: Logits, text: array[int], end: int, chain: Sequence[int], head: float, *, nearly_greedy: bool
    ) -> tuple[Logits | None, float, int]:
        """The fields of a drafter's `DraftOutput`. It changes `logits`."""
        arguments = self._arguments(logits, text, end, chain)
        sampled = not nearly_greedy
        token = self._library.dspark_phrase_correct(*arguments, head, sampled, MARGINS[sampled])
        return logits if token < 0 else None, self._native.confidence_logit, token

    def _arguments(self, logits: Logits, text: array[int], end: int, chain: Sequence[int]) -> tuple[object, ...]:
        if logits.dtype != np.float32 or logits.shape != self._shape or text.typecode != "q" or not logits.flags.carray:
            raise ValueError(f"phrases take {self._shape[0]} logits in float32, and a text in int64")
        text_at, length = text.buffer_info()
        return self._address, address_of(logits), text_at, min(end, length), array("q", chain).tobytes(), len(chain)


def _sorted_places(corpus: NDArray[np.int32], gap: int) -> tuple[NDArray[np.uint64], NDArray[np.int32]]:
    """The key of the tokens before each token, ascending, and that token's position.

    A key has the low 16 bits of each: in a larger vocabulary a few foreign places match, which costs only acceptance.
    """
    keys = np.zeros(len(corpus), np.uint64)
    low = np.where(corpus == gap, 0xFFFF, corpus).astype(np.uint16)
    for back in range(1, ORDERS + 1):
        keys <<= 16
        keys[back:] |= low[:-back]
    positions = 1 + np.flatnonzero((corpus[1:] != gap) & (corpus[:-1] != gap)).astype(np.int32)
    positions = positions[np.argsort(keys[positions], kind="stable")]
    return keys[positions], positions
