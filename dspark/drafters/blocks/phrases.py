"""A DSpark drafter's *phrases*: an n-gram index of the target's answers, and a small MLP that scores its matches.

DSpark computes all draft positions before it samples any, so a draft depends only on the one before it, through a
bigram bias. A small network also remembers little of what it has seen only once in training. N-gram counts help with
both: `native/phrases.c` looks up what followed the last tokens, in the training answers and in the request's text, and
corrects the logits. The draft is sampled after that, so the output stays exact.

The file is optional, and not part of the drafter's identity in the handshake with the server. It is safetensors
compressed with xz, with the tensors of `Phrases`. It holds the text itself, because a table of counts of that size
would have to drop the phrases that were seen once, and with them about a third of the gain.
"""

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
from dspark.models.config import DamagedFileError
from dspark.models.files import safetensors_file
from dspark.models.files.weight_files import PHRASES
from dspark.models.segments import Logits
from dspark.native.kernels import address_of
from dspark.process.files import derived_cache

Floats = NDArray[np.float32]

# These mirror phrases.c, which documents them.
ORDERS = 4  # the longest n-gram context
TOPIC_TOKENS = 16  # the tokens before a match that are compared with the request's text
MAX_CANDIDATES = 32
FEATURES = 28  # this and the next two are the sizes of the MLP
HIDDEN = 32
OUTPUTS = 4
UNLISTED_LOGIT = -8.0
MIN_RELATIVE_LOGIT = -16.0

BREAK = -1
"""The separator between two texts of the corpus."""
MAX_TOKENS = 1 << 23
_DECODER_BYTES = 1 << 27
"""The memory limit of the decompressor, which is twice what `xz -9` needs. A file's header could ask for 4 GiB."""
_ARRAYS_IN_FILE = {
    "corpus": ("I32", np.int32),
    **dict.fromkeys(("first", "second", "leads"), ("F32", np.float32)),
}
GREEDY_REPETITION_BIAS = {2: 4.0, 3: 10.0}
SAMPLED_REPETITION_BIAS = {2: 1.0, 3: 3.0}
"""The logit bonus of prompt lookup's token in a drafter without phrases, by the length of the match.

It is added before the temperature is applied. The values were chosen on held-out texts.
"""
MARGINS = (0.0, 1.0)
"""How far a token outside the draft vocabulary must lead the other candidates' logits to be drafted with probability 1.

The first value is for nearly greedy requests, and the second for sampled ones.
"""


@dataclass(frozen=True, slots=True)
class Phrases:
    """The contents of a phrases file, whose tensors are named after these fields.

    `corpus` holds token ids and `BREAK`. The MLP's layers are `first` [FEATURES, HIDDEN] and `second` [OUTPUTS,
    HIDDEN]. `leads` [2] is the confidence's weight on the top-2 logit gap, for nearly greedy and for sampled requests.
    """

    corpus: NDArray[np.int32]
    first: Floats
    second: Floats
    leads: Floats

    def packed(self) -> bytes:
        """Return the bytes of the file, which is xz-compressed safetensors."""
        return lzma.compress(safetensors.numpy.save(asdict(self)))


def obstacle() -> str | None:
    """Return why this machine cannot look up phrases, or None if it can."""
    choice = native.choice()
    return f"they need the compiled library ({choice.reason})" if choice.library is None else None


def read(directory: Path, vocab_size: int) -> Phrases | None:
    """Read a checkpoint's phrases, or return None if it has none. Raises ModelConfigError."""
    if not (file := directory / PHRASES).is_file():
        return None
    try:
        phrases = Phrases(**_parse_arrays(_decompress(file)))
        _check(phrases, vocab_size)
    except (OSError, ValueError, lzma.LZMAError) as error:
        raise DamagedFileError(file, f"cannot be read ({error})", "copy it again, or delete it to do without") from None
    return phrases


def is_shipped(directory: Path) -> bool:
    """Return whether a checkpoint ships with dspark. Only such phrases are cached on disk: others may be private."""
    return directory.is_relative_to(Path(__file__).parents[2] / "checkpoints")


def _decompress(file: Path) -> bytes:
    decoder = lzma.LZMADecompressor(memlimit=_DECODER_BYTES)
    max_bytes = 4 * MAX_TOKENS + (1 << 16)
    with file.open("rb") as opened:
        compressed = opened.read(max_bytes)
    if cached := derived_cache.load("phrases", compressed):
        return cached
    content = decoder.decompress(compressed, max_bytes)
    if not decoder.eof:
        raise ValueError(f"it is cut off, or has more than {MAX_TOKENS:,} tokens")
    if is_shipped(file.parent):
        derived_cache.store("phrases", compressed, content)
    return content


def _parse_arrays(content: bytes) -> dict[str, NDArray[Any]]:
    tensors = safetensors_file.parsed(np.frombuffer(content, np.uint8))
    arrays: dict[str, NDArray[Any]] = {}
    for name, (dtype, numpy_type) in _ARRAYS_IN_FILE.items():
        if (tensor := tensors.pop(name, None)) is None or tensor.dtype != dtype:
            raise ValueError(f"it has no tensor {name} in {dtype}")
        arrays[name] = tensor.data.reshape(-1).view(numpy_type).reshape(tensor.shape).copy()
    if tensors:
        raise ValueError(f"its tensor {min(tensors)} is unknown")
    return arrays


def _check(phrases: Phrases, vocab_size: int) -> None:
    corpus = phrases.corpus
    if corpus.ndim != 1 or not ((corpus >= BREAK) & (corpus < vocab_size)).all():
        raise ValueError(f"corpus is no row of token ids below {vocab_size}")
    for name, shape in (("first", (FEATURES, HIDDEN)), ("second", (OUTPUTS, HIDDEN)), ("leads", (2,))):
        weights = getattr(phrases, name)
        if weights.shape != shape or not np.isfinite(weights).all():
            raise ValueError(f"{name} is not {shape} finite numbers in float32")


class PhraseCandidates(NamedTuple):
    """The candidate `tokens` [n] with their `features` [n, FEATURES]. `max_logit` is the network's largest logit."""

    tokens: NDArray[np.int32]
    features: Floats
    max_logit: float


_POINTER_FIELDS = (
    *("keys", "next_tokens", "positions", "corpus", "surprisal", "logit_indices", "draft_ids"),
    *("hidden_weights", "output_weights", "lead_weights"),
    *("continuation_numbers", "topic_weights", "tokens", "features"),
)


class _Native(ctypes.Structure):
    """Mirrors `Phrases` in phrases.c, which documents the fields."""

    _fields_ = (
        *((name, ctypes.c_void_p) for name in _POINTER_FIELDS),
        *((name, ctypes.c_int64) for name in ("key_count", "vocab_size", "draft_vocab_size")),
        *((name, ctypes.c_float) for name in ("max_logit", "confidence_logit")),
    )


class PhraseIndex:
    """A sorted n-gram index of the corpus. It needs the compiled library (see `obstacle`), and is not thread-safe.

    Its methods take the network's logits; the text, of which the tokens before `end` count; the chain, which is the
    last committed token and the drafts so far; and the logit of the confidence head.
    """

    def __init__(
        self, phrases: Phrases, draft_ids: NDArray[np.integer], vocab: int, *, may_cache: bool = False
    ) -> None:
        library = native.choice().library
        assert library is not None
        self._library = library
        corpus = np.concatenate([np.full(TOPIC_TOKENS, BREAK, np.int32), phrases.corpus])
        corpus[corpus == BREAK] = vocab
        # `bincount` copies the corpus in int64. It goes first, so that the index can reuse that memory.
        surprisal = -np.log((np.bincount(corpus, minlength=vocab + 1) + 1) / (len(corpus) + vocab)).astype(np.float32)
        surprisal[vocab] = 0
        keys, positions = _build_index(corpus, vocab, may_cache)
        logit_indices = np.full(vocab, -1, np.int32)
        logit_indices[draft_ids] = np.arange(len(draft_ids))
        self._tokens = np.zeros(MAX_CANDIDATES, np.int32)
        self._features = np.zeros((MAX_CANDIDATES, FEATURES), np.float32)
        tables = keys, corpus[positions], positions, corpus, surprisal, logit_indices, draft_ids.astype(np.int32)
        scratch = np.zeros(vocab + 1, np.uint16), np.zeros(vocab + 1, np.float32), self._tokens, self._features
        weights = phrases.first, phrases.second, phrases.leads
        self._arrays = [np.require(part, requirements=["C", "A"]) for part in (*tables, *weights, *scratch)]
        self._native = _Native(*(part.ctypes.data for part in self._arrays), len(keys), vocab, len(draft_ids))
        self._address = ctypes.addressof(self._native)
        self._shape = (len(draft_ids),)

    def addresses(self) -> tuple[int, int]:
        """Return the addresses of the C structure `Phrases` and of its field `confidence_logit`."""
        return self._address, self._address + _Native.confidence_logit.offset

    def candidates(
        self, logits: Logits, text: array[int], end: int, chain: Sequence[int], head_logit: float
    ) -> PhraseCandidates:
        """Return the candidates for the next token with the MLP's input features, for training."""
        count = self._library.dspark_phrase_candidates(*self._arguments(logits, text, end, chain), head_logit)
        return PhraseCandidates(self._tokens[:count].copy(), self._features[:count].copy(), self._native.max_logit)

    def rescore(
        self,
        logits: Logits,
        text: array[int],
        end: int,
        chain: Sequence[int],
        head_logit: float,
        *,
        nearly_greedy: bool,
    ) -> tuple[Logits | None, float, int]:
        """Rescore `logits` in place, and return a `DraftOutput`'s logits, confidence logit and forced token."""
        arguments = self._arguments(logits, text, end, chain)
        is_sampled = not nearly_greedy
        token = self._library.dspark_phrase_rescore(*arguments, head_logit, is_sampled, MARGINS[is_sampled])
        return (logits if token < 0 else None), self._native.confidence_logit, token

    def _arguments(self, logits: Logits, text: array[int], end: int, chain: Sequence[int]) -> tuple[object, ...]:
        if logits.dtype != np.float32 or logits.shape != self._shape or text.typecode != "q" or not logits.flags.carray:
            raise ValueError(f"phrases take {self._shape[0]} logits in float32, and a text in int64")
        text_address, length = text.buffer_info()
        chain_bytes = array("q", chain).tobytes()
        return self._address, address_of(logits), text_address, min(end, length), chain_bytes, len(chain)


def _build_index(
    corpus: NDArray[np.int32], separator: int, may_cache: bool
) -> tuple[NDArray[np.uint64], NDArray[np.int32]]:
    """Return the sorted keys of the corpus, and the position of the token that follows each.

    A key packs the low 16 bits of `ORDERS` tokens. A larger vocabulary therefore has a few false matches, which only
    lower the acceptance rate.
    """
    low_bits = np.zeros(ORDERS + len(corpus), "<u2")
    low_bits[ORDERS:] = corpus
    low_bits[ORDERS:][corpus == separator] = 0xFFFF
    # The tokens before a position are adjacent, so their bytes are its key, with the latest token in the highest bits.
    keys: NDArray[np.uint64] = np.ndarray(len(corpus), "<u8", low_bits, strides=low_bits.strides)
    cache_key = f"{ORDERS} {separator} ".encode() + corpus.tobytes()
    if cached := derived_cache.load("phrase-order", cache_key):
        positions = np.frombuffer(cached, np.int32)
        return keys[positions], positions
    positions = 1 + np.flatnonzero((corpus[1:] != separator) & (corpus[:-1] != separator)).astype(np.int32)
    positions = positions[np.argsort(keys[positions], kind="stable")]
    if may_cache:
        derived_cache.store("phrase-order", cache_key, positions.tobytes())
    return keys[positions], positions
