"""Builds a tokenizer of the `tokenizers` library from a GGUF's vocabulary, by llama.cpp's rules.

A GGUF has no tokenizer.json, only lists of tokens, merges and scores, and the name of a pre-tokenizer (`pre`). A
*marker* is a token that structures a chat. Harmony is gpt-oss's chat format.
"""

from gguf import TokenType
from msgspec import Struct
from tokenizers import AddedToken, Tokenizer, models, normalizers, processors

from dspark.models.config import ModelConfigError
from dspark.models.text.readout import CHAT_READOUT, Readout
from dspark.models.text.splits import split_of

SPACE = "\u2581"
"""How SentencePiece writes a space."""
NFC_KEY = "tokenizer.ggml.normalizer.nfc"
"""The key that asks for a text in Unicode's composed form (NFC). llama.cpp's converter sets it for Qwen's models."""

TURN_ENDS = frozenset({"<end_of_turn>", "<turn|>", "<|tool_response>", "<|return|>", "<|call|>"})
"""The tokens that end a turn or a tool call in Gemma and gpt-oss, which a model's files do not always name."""
_WELL_KNOWN_END_TOKENS = TURN_ENDS | {
    "<|eot|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|end_of_text|>",
    "<|im_end|>",
    "<|endoftext|>",
    "<|end|>",
    "<eos>",
}
_SOLAR_END_TOKENS = frozenset({"<|calls|>", "<|flush|>"})
_HARMONY = frozenset({"<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>", "<|return|>", "<|call|>"})


class GgufTokenizer(Struct, frozen=True):
    """Tokenizer metadata: vocabulary in id order, merges as "left right", token types, and the chat template."""

    tokens: list[str]
    merges: list[str]
    token_types: list[int]
    pre: str
    chat_template: str
    bos_id: int | None
    eos_id: int
    other_eos_ids: tuple[int, ...] = ()
    """Further tokens that end a text or a turn."""
    other_tokens: dict[str, int] = {}
    """The ids of special tokens other than BOS and EOS, by the names that chat templates use, such as `pad_token`."""
    model: str = "gpt2"
    """The algorithm. gpt2 and gemma4 have merges, and llama (SentencePiece) has scores."""
    scores: list[float] = []
    add_bos: bool | None = None
    """Whether a text begins with BOS, or None if the file does not say."""
    add_eos: bool = False
    add_space_prefix: bool = True
    architecture: str = "llama"
    needs_nfc: bool = False
    readout: Readout = CHAT_READOUT


def check_kind(model: str, pre: str) -> None:
    """Raise ModelConfigError for an unknown algorithm or splitting, since a guess would silently give other tokens."""
    if model not in _BUILDERS:
        raise ModelConfigError(f"tokenizer.ggml.model {model!r} is not supported: only {', '.join(_BUILDERS)} are")
    if model == "gpt2":
        split_of(pre)


def build(meta: GgufTokenizer) -> Tokenizer:
    """Build the tokenizer. Raises ModelConfigError."""
    check_kind(meta.model, meta.pre)
    _check(meta)
    tokenizer = _BUILDERS[meta.model](meta)
    if meta.needs_nfc:
        later_steps = [] if tokenizer.normalizer is None else [tokenizer.normalizer]
        tokenizer.normalizer = normalizers.Sequence([normalizers.NFC(), *later_steps])
    # GGUFs make the markers of Gemma 4 and gpt-oss ordinary text, for llama.cpp's parsers. The original tokenizers have
    # them as special tokens, which a message cannot inject.
    user_defined_tokens = _list_added_tokens(meta, TokenType.USER_DEFINED)
    markers = {token.content for token in user_defined_tokens} if meta.model == "gemma4" else _HARMONY
    tokenizer.add_special_tokens(_list_added_tokens(meta, TokenType.CONTROL, TokenType.UNKNOWN))
    tokenizer.add_special_tokens([token for token in user_defined_tokens if token.content in markers])
    # These stay visible in the output, as the markers around a model's reasoning do.
    tokenizer.add_tokens([token for token in user_defined_tokens if token.content not in markers])
    add_bos = meta.add_bos
    if add_bos is None:
        add_bos = meta.model != "gpt2" or split_of(meta.pre).adds_bos
    add_bos = add_bos or meta.model == "gemma4"  # its early GGUFs wrongly say no, and llama.cpp overrules them too
    leading_tokens = [("bos", meta.bos_id)] if add_bos and meta.bos_id is not None else []
    trailing_tokens = [("eos", meta.eos_id)] if meta.add_eos else []
    if leading_tokens or trailing_tokens:
        order = " ".join([*dict(leading_tokens), "$A", *dict(trailing_tokens)])
        tokenizer.post_processor = processors.TemplateProcessing(
            single=order, special_tokens=[*leading_tokens, *trailing_tokens]
        )
    return tokenizer


def _check(meta: GgufTokenizer) -> None:
    count = len(meta.tokens)
    if len(meta.token_types) != count or (meta.model == "llama" and len(meta.scores) != count):
        raise ModelConfigError(f"tokenizer.ggml.token_type or scores is no list of {count}: fetch the file again")
    for token in (meta.bos_id, meta.eos_id, *meta.other_eos_ids, *meta.other_tokens.values()):
        if token is not None and not 0 <= token < count:
            raise ModelConfigError(f"a tokenizer.ggml.*_token_id is {token}, of {count} tokens: fetch the file again")


def end_ids(meta: GgufTokenizer) -> tuple[int, ...]:
    """Return the tokens that end generation: first the file's end tokens, and then well-known end tokens.

    A GGUF has no generation_config.json, which would list them all. The unknown token never counts. Neither does
    `<|end|>` in gpt-oss and Solar, where it ends only one message of a turn.
    """
    unknown_id = meta.other_tokens.get("unk_token")
    texts = set(meta.tokens)
    end_texts = _WELL_KNOWN_END_TOKENS - {"<|end|>"} if texts >= _HARMONY else _WELL_KNOWN_END_TOKENS
    if texts >= _SOLAR_END_TOKENS:
        end_texts = (end_texts - {"<|end|>"}) | _SOLAR_END_TOKENS
    well_known_ids = (token for token, text in enumerate(meta.tokens) if text in end_texts and token != unknown_id)
    return (meta.eos_id, *meta.other_eos_ids, *well_known_ids)


def _list_added_tokens(meta: GgufTokenizer, *kinds: TokenType) -> list[AddedToken]:
    # Phi-3's markers take the white space after them, which its GGUFs do not state.
    strips = meta.architecture == "phi3"
    return [
        AddedToken(text, normalized=False, rstrip=strips and text not in ("<unk>", "<s>", "<|endoftext|>"))
        for text, kind in zip(meta.tokens, meta.token_types, strict=True)
        if kind in kinds
    ]


def _build_byte_level(meta: GgufTokenizer) -> Tokenizer:
    split = split_of(meta.pre)
    # SmolLM3 has Llama 3's vocabulary, some of whose tokens no merges lead to, under a name that does not say so.
    tokenizer = _build_bpe(meta, ignore_merges=split.whole_pieces or meta.architecture == "smollm3")
    tokenizer.pre_tokenizer = split.pre_tokenizer()
    return tokenizer


def _build_gemma4(meta: GgufTokenizer) -> Tokenizer:
    """Build Gemma 4's tokenizer, which is BPE on SentencePiece's alphabet, without a pre-tokenizer."""
    tokenizer = _build_bpe(meta, byte_fallback=True)
    tokenizer.normalizer = normalizers.Replace(" ", SPACE)
    return tokenizer


def _build_bpe(meta: GgufTokenizer, ignore_merges: bool = False, byte_fallback: bool = False) -> Tokenizer:
    merges = [merge.partition(" ")[::2] for merge in meta.merges]
    vocabulary = {text: token for token, text in enumerate(meta.tokens)}
    # Checking every merge is slow, and the library does so too. But it panics if one is longer than every token.
    if _max_bytes(meta.merges) > _max_bytes(meta.tokens) + len(" "):
        _check_merges(merges, vocabulary)
    try:
        return Tokenizer(models.BPE(vocabulary, merges, ignore_merges=ignore_merges, byte_fallback=byte_fallback))
    except Exception:  # the library has no class of its own for this
        _check_merges(merges, vocabulary)
        raise


def _max_bytes(texts: list[str]) -> int:
    return max(map(len, map(str.encode, texts)), default=0)


def _check_merges(merges: list[tuple[str, str]], vocabulary: dict[str, int]) -> None:
    for left, right in merges:
        if not (left in vocabulary and right in vocabulary and left + right in vocabulary):
            raise ModelConfigError(f"tokenizer.ggml.merges has '{left} {right}' of no tokens: fetch the file again")


def _build_sentencepiece(meta: GgufTokenizer) -> Tokenizer:
    """Build SentencePiece as BPE. Every split of a token into two tokens is a merge, ranked by the token's score."""
    pieces = zip(meta.tokens, meta.scores, meta.token_types, strict=True)
    scores = {text: score for text, score, kind in pieces if kind == TokenType.NORMAL}
    merges = [
        (text[:cut], text[cut:])
        for text in scores
        for cut in range(1, len(text))
        if text[:cut] in scores and text[cut:] in scores
    ]
    # Runs of spaces have equal scores and grow from the left, so a longer left part goes first.
    merges.sort(key=lambda pair: (-scores[pair[0] + pair[1]], -len(pair[0])))
    vocabulary = {text: token for token, text in enumerate(meta.tokens)}
    tokenizer = Tokenizer(models.BPE(vocab=vocabulary, merges=merges, byte_fallback=True))
    prefix = [normalizers.Prepend(SPACE)] if meta.add_space_prefix else []
    tokenizer.normalizer = normalizers.Sequence([*prefix, normalizers.Replace(" ", SPACE)])
    return tokenizer


_BUILDERS = {"gpt2": _build_byte_level, "llama": _build_sentencepiece, "gemma4": _build_gemma4}
