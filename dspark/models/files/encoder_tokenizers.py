"""The tokenizers of embedding models and cross-encoders, from tokenizer.json or from a GGUF's vocabulary.

llama.cpp has a WordPiece tokenizer too, but it normalises differently from the tokenizer with which these models were
trained. It keeps only the first letter of a Korean syllable, for example.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gguf import TokenType
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors

from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.text.pairs import PairFormat
from dspark.models.text.tokenizer_files import stored_tokenizer, tokenizer_config

WORD_PIECE = "bert"
UNIGRAM = "t5"
"""The values of `tokenizer.ggml.model` for BERT and for XLM-RoBERTa."""
_WORD_START = "\u2581"
"""A GGUF marks the tokens that begin a word with this, whereas BERT marks all others with `##`."""
_WORD_PIECE_IDS = {"padding": 0, "unknown": 100, "bos": 101, "seperator": 102, "mask": 103}
"""llama.cpp's default ids of special tokens. The keys are GGUF's, including its misspelling "seperator"."""
_UNIGRAM_IDS = {"bos": 0, "eos": 2, "unknown": 3}
_NORMALIZED_BYTES = 4
"""The bytes of text that one byte of a token may stand for, since normalisation strips accents."""


class EncoderTokenizer:
    """A thread-safe tokenizer that only encodes."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        vocabulary = tokenizer.get_vocab()
        self.vocab_size: int = max(vocabulary.values(), default=0) + 1
        self.max_token_bytes = _NORMALIZED_BYTES * max((len(token.encode()) for token in vocabulary), default=1)

    def encode(self, text: str, add_special: bool) -> list[int]:
        """Return the text's token ids. `add_special` adds special tokens such as [CLS] and [SEP]."""
        # Unlike `encode`, the call for batches releases the GIL.
        ids: list[int] = self._tokenizer.encode_batch_fast([text], add_special_tokens=add_special)[0].ids
        return ids

    def find_pair_format(self) -> PairFormat:
        """Find how the tokenizer joins two texts, by an example. Raises ModelConfigError."""
        example = self._tokenizer.encode("a", "a")
        ids = example.ids
        text_positions = [position for position, is_special in enumerate(example.special_tokens_mask) if not is_special]
        if text_positions:
            half = len(text_positions) // 2
            query, document = text_positions[:half], text_positions[half:]
            middle = ids[query[-1] + 1 : document[0]]
            pair_format = PairFormat(ids[: query[0]], middle, ids[document[-1] + 1 :], any(example.type_ids))
            # The format must reproduce the example.
            text_ids = self.encode("a", add_special=False)
            joined = pair_format.join(text_ids, text_ids)
            first_length = joined.second_type_start or len(joined)
            types = [0] * first_length + [1] * (len(joined) - first_length)
            if pair_format.prefix and joined.ids.tolist() == ids and types == example.type_ids:
                return pair_format
        raise ModelConfigError("tokenizer.json does not join two texts as BERT or RoBERTa does: take another reranker")


def from_directory(folder: Path, *, lowercases: bool) -> EncoderTokenizer:
    """Load a checkpoint's tokenizer. Raises ModelConfigError."""
    tokenizer = stored_tokenizer(folder)
    _apply_tokenizer_config(tokenizer, tokenizer_config(folder))
    if lowercases:
        later_steps = [] if tokenizer.normalizer is None else [tokenizer.normalizer]
        tokenizer.normalizer = normalizers.Sequence([normalizers.Lowercase(), *later_steps])
    return EncoderTokenizer(tokenizer)


def _apply_tokenizer_config(tokenizer: Tokenizer, config: Mapping[str, Any]) -> None:
    """Let tokenizer_config.json override tokenizer.json as it does in transformers. The two files can disagree."""
    class_name = str(config.get("tokenizer_class")).removesuffix("Fast")
    if class_name == "BertTokenizer" and isinstance(tokenizer.model, models.WordPiece):
        strip_accents = config.get("strip_accents")
        tokenizer.normalizer = normalizers.BertNormalizer(
            handle_chinese_chars=bool(config.get("tokenize_chinese_chars", True)),
            strip_accents=None if strip_accents is None else bool(strip_accents),
            lowercase=bool(config.get("do_lower_case", True)),
        )
    elif class_name == "XLMRobertaTokenizer" and isinstance(tokenizer.model, models.Unigram):
        _split_as_sentencepiece(tokenizer, adds_space=bool(config.get("add_prefix_space", True)), drops_spaces=True)


def _split_as_sentencepiece(tokenizer: Tokenizer, *, adds_space: bool, drops_spaces: bool) -> None:
    """Set the splitting into words. With `drops_spaces`, whitespace at the ends or after a space gives no token."""
    mark_words = pre_tokenizers.Metaspace(prepend_scheme="always" if adds_space else "never")
    steps = [pre_tokenizers.WhitespaceSplit(), mark_words] if drops_spaces else [mark_words]
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(steps)


def from_gguf(file: GgufContainer) -> EncoderTokenizer:
    """Build the tokenizer of a `WORD_PIECE` or `UNIGRAM` vocabulary. Raises ModelConfigError."""
    is_word_piece = file.required("tokenizer.ggml.model") == WORD_PIECE
    tokens: list[str] = file.required("tokenizer.ggml.tokens")
    defaults = _WORD_PIECE_IDS if is_word_piece else _UNIGRAM_IDS
    named_ids = {name: file.optional(f"tokenizer.ggml.{name}_token_id", default) for name, default in defaults.items()}
    first_id = file.optional("tokenizer.ggml.cls_token_id", named_ids["bos"])
    last_id = named_ids["seperator" if is_word_piece else "eos"]
    if not all(0 <= token_id < len(tokens) for token_id in (first_id, *named_ids.values())):
        raise ModelConfigError(f"{file.path}: a special token lies outside the vocabulary: convert the model again")
    token_types = file.optional("tokenizer.ggml.token_type", ())[: len(tokens)]
    control_ids = {token_id for token_id, kind in enumerate(token_types) if kind == TokenType.CONTROL}
    special_ids = {first_id, *named_ids.values(), *control_ids}
    if is_word_piece:
        tokens = [
            token.removeprefix(_WORD_START) if token_id in special_ids or token[:1] == _WORD_START else f"##{token}"
            for token_id, token in enumerate(tokens)
        ]
    tokenizer = (_build_word_piece if is_word_piece else _build_unigram)(file, tokens, named_ids["unknown"])
    tokenizer.add_special_tokens([tokens[token_id] for token_id in sorted(special_ids)])
    ends = [("first", first_id), ("last", last_id)]
    tokenizer.post_processor = processors.TemplateProcessing(single="first $A last", special_tokens=ends)
    return EncoderTokenizer(tokenizer)


def _build_word_piece(file: GgufContainer, tokens: list[str], unknown_id: int) -> Tokenizer:
    vocabulary = {token: token_id for token_id, token in enumerate(tokens)}
    lowercase = bool(file.optional("tokenizer.ggml.normalizer.lowercase", True))
    strip_accents = bool(file.optional("tokenizer.ggml.normalizer.strip_accents", lowercase))
    tokenizer = Tokenizer(models.WordPiece(vocabulary, unk_token=tokens[unknown_id]))
    tokenizer.normalizer = normalizers.BertNormalizer(lowercase=lowercase, strip_accents=strip_accents)
    tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    return tokenizer


def _build_unigram(file: GgufContainer, tokens: list[str], unknown_id: int) -> Tokenizer:
    scores = file.required("tokenizer.ggml.scores")
    charsmap = file.optional("tokenizer.ggml.precompiled_charsmap", ())
    try:
        tokenizer = Tokenizer(models.Unigram(list(zip(tokens, scores, strict=True)), unknown_id))
        if charsmap:
            tokenizer.normalizer = normalizers.Precompiled(bytes(byte % 256 for byte in charsmap))
    except Exception as error:  # the library raises nothing narrower
        raise ModelConfigError(f"{file.path} has a damaged vocabulary ({error}): convert the model again") from None
    _split_as_sentencepiece(
        tokenizer,
        adds_space=file.optional("tokenizer.ggml.add_space_prefix", False),
        drops_spaces=file.optional("tokenizer.ggml.remove_extra_whitespaces", False),
    )
    return tokenizer
