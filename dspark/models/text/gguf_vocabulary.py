"""A tokenizer of the `tokenizers` library from a GGUF's vocabulary, by llama.cpp's rules."""

from __future__ import annotations

from gguf import TokenType
from tokenizers import AddedToken, Regex, Tokenizer, models, normalizers, pre_tokenizers, processors

from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_source import GgufTokenizer

SPACE = "\u2581"
"""How SentencePiece writes a space."""

_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,%d}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+"
    r"|\s+(?!\S)|\s+"
)
_LLAMA3 = ("llama-bpe", "llama3", "llama-v3")
_DIGITS = {**dict.fromkeys((*_LLAMA3, "smaug-bpe", "dbrx"), 3), "qwen2": 1, "deepseek-r1-qwen": 1}
"""The values of `tokenizer.ggml.pre` that split a text by `_WORDS`, with the most digits in one piece."""
_GPT2 = ("smollm", "gpt-2")
_USUAL_ENDS = frozenset(
    {"<|eot_id|>", "<|eom_id|>", "<|end_of_text|>", "<|im_end|>", "<|endoftext|>", "<|end|>", "<end_of_turn>", "<eos>"}
)


def build(meta: GgufTokenizer) -> Tokenizer:
    """Raises ModelConfigError for a kind that is not implemented: guessed, it would give other tokens silently."""
    if meta.model not in ("gpt2", "llama"):
        raise ModelConfigError(f"tokenizer.ggml.model {meta.model!r} is not supported: only gpt2 and llama are")
    _check(meta)
    tokenizer = _byte_level(meta) if meta.model == "gpt2" else _sentencepiece(meta)
    tokenizer.add_special_tokens(_added(meta, TokenType.CONTROL, TokenType.UNKNOWN))
    # One token each, but visible text, for example the marks around a model's thoughts.
    tokenizer.add_tokens(_added(meta, TokenType.USER_DEFINED))
    add_bos = (meta.model == "llama" or meta.pre in _LLAMA3) if meta.add_bos is None else meta.add_bos
    before = [("bos", meta.bos_id)] if add_bos and meta.bos_id is not None else []
    after = [("eos", meta.eos_id)] if meta.add_eos else []
    if before or after:
        order = " ".join([*dict(before), "$A", *dict(after)])
        tokenizer.post_processor = processors.TemplateProcessing(single=order, special_tokens=[*before, *after])
    return tokenizer


def _check(meta: GgufTokenizer) -> None:
    count = len(meta.tokens)
    if len(meta.token_types) != count or (meta.model == "llama" and len(meta.scores) != count):
        raise ModelConfigError(f"tokenizer.ggml.token_type or scores is no list of {count}: fetch the file again")
    for token in (meta.bos_id, meta.eos_id, *meta.other_eos_ids, *meta.other_tokens.values()):
        if token is not None and not 0 <= token < count:
            raise ModelConfigError(f"a tokenizer.ggml.*_token_id is {token}, of {count} tokens: fetch the file again")


def end_ids(meta: GgufTokenizer) -> tuple[int, ...]:
    """The ends that the file names, then the usual ones: a GGUF has no generation_config.json, which would list them.

    A usual end that serves as the token for unknown text is none.
    """
    unknown = meta.other_tokens.get("unk_token")
    usual = (token for token, text in enumerate(meta.tokens) if text in _USUAL_ENDS and token != unknown)
    return (meta.eos_id, *meta.other_eos_ids, *usual)


def _added(meta: GgufTokenizer, *kinds: TokenType) -> list[AddedToken]:
    # Phi-3's markers take the white space behind them, which its GGUFs do not state.
    strips = meta.architecture == "phi3"
    return [
        AddedToken(text, normalized=False, rstrip=strips and text not in ("<unk>", "<s>", "<|endoftext|>"))
        for text, kind in zip(meta.tokens, meta.token_types, strict=True)
        if kind in kinds
    ]


def _byte_level(meta: GgufTokenizer) -> Tokenizer:
    steps: list[pre_tokenizers.PreTokenizer] = []
    if meta.pre in _DIGITS:
        steps.append(pre_tokenizers.Split(Regex(_WORDS % _DIGITS[meta.pre]), "isolated"))
    elif meta.pre == "smollm":
        steps.append(pre_tokenizers.Digits(individual_digits=True))
    elif meta.pre not in _GPT2:
        raise ModelConfigError(
            f"tokenizer.ggml.pre {meta.pre!r} is not supported (only {', '.join((*_GPT2, *_DIGITS))}): "
            "use the model's Hugging Face directory"
        )
    steps.append(pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=meta.pre in _GPT2))
    merges = [(left, right) for left, _, right in (merge.partition(" ") for merge in meta.merges)]
    vocabulary = {text: token for token, text in enumerate(meta.tokens)}
    # The library raises a plain Exception for these, or panics.
    for left, right in merges:
        if not (left in vocabulary and right in vocabulary and left + right in vocabulary):
            raise ModelConfigError(f"tokenizer.ggml.merges has '{left} {right}' of no tokens: fetch the file again")
    tokenizer = Tokenizer(models.BPE(vocab=vocabulary, merges=merges, ignore_merges=meta.pre in _LLAMA3))
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(steps)
    return tokenizer


def _sentencepiece(meta: GgufTokenizer) -> Tokenizer:
    """SentencePiece joins first the neighbours whose union scores best: every cut of a piece into two is a merge."""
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
