"""BERT's WordPiece tokenizer, built from a GGUF's vocabulary with the `tokenizers` library.

llama.cpp has one too, but it normalises differently from the tokenizer with which these models were trained. It keeps
only the first letter of a Korean syllable, for example.
"""

from collections.abc import Sequence

from gguf import TokenType
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers

from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_container import GgufContainer

_WORD_START = "\u2581"
"""A GGUF marks the tokens that begin a word with this, whereas BERT marks all others with `##`."""
_DEFAULT_IDS = {"padding": 0, "unknown": 100, "bos": 101, "seperator": 102, "mask": 103}
"""llama.cpp's ids for the special tokens that a file does not name. The names have the format's spelling."""
_NORMALIZED_BYTES = 4
"""The bytes of text that one byte of a token may stand for, since normalisation strips accents."""


class WordPieceTokenizer:
    """A thread-safe tokenizer. The constructor raises ModelConfigError."""

    def __init__(self, file: GgufContainer) -> None:
        tokens: list[str] = file.required("tokenizer.ggml.tokens")
        named_ids = {
            name: file.optional(f"tokenizer.ggml.{name}_token_id", default) for name, default in _DEFAULT_IDS.items()
        }
        self._cls_id: int = file.optional("tokenizer.ggml.cls_token_id", named_ids["bos"])
        self._separator_id: int = named_ids["seperator"]
        if not all(0 <= token_id < len(tokens) for token_id in (self._cls_id, *named_ids.values())):
            raise ModelConfigError(f"{file.path}: a special token lies outside the vocabulary: convert the model again")
        token_types = file.optional("tokenizer.ggml.token_type", ())[: len(tokens)]
        control_ids = {token_id for token_id, kind in enumerate(token_types) if kind == TokenType.CONTROL}
        special_ids = {self._cls_id, *named_ids.values(), *control_ids}

        spellings = [
            token.removeprefix(_WORD_START) if token_id in special_ids or token[:1] == _WORD_START else f"##{token}"
            for token_id, token in enumerate(tokens)
        ]
        vocabulary = {spelling: token_id for token_id, spelling in enumerate(spellings)}
        lowercase = bool(file.optional("tokenizer.ggml.normalizer.lowercase", True))
        strip_accents = bool(file.optional("tokenizer.ggml.normalizer.strip_accents", lowercase))
        self._tokenizer = Tokenizer(models.WordPiece(vocabulary, unk_token=spellings[named_ids["unknown"]]))
        self._tokenizer.normalizer = normalizers.BertNormalizer(lowercase=lowercase, strip_accents=strip_accents)
        self._tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
        self._tokenizer.add_special_tokens([spellings[token_id] for token_id in sorted(special_ids)])
        self._tokens = tokens
        self._special_ids = special_ids
        self.vocab_size = len(tokens)
        self.max_token_bytes = _NORMALIZED_BYTES * max(len(token.encode()) for token in tokens)

    def encode(self, text: str, add_special: bool) -> list[int]:
        """Return the text's token ids. `add_special` puts them between [CLS] and [SEP]."""
        # Unlike `encode`, the call for batches releases the GIL.
        ids: list[int] = self._tokenizer.encode_batch_fast([text], add_special_tokens=False)[0].ids
        return [self._cls_id, *ids, self._separator_id] if add_special else ids

    def decode_bytes(self, ids: Sequence[int]) -> bytes:
        """Return the normalised text of the ids, with a space before each word, and without the special tokens."""
        text = "".join(self._tokens[token_id] for token_id in ids if token_id not in self._special_ids)
        return text.replace(_WORD_START, " ").encode()
