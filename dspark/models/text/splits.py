"""The pre-tokenizers of byte-level BPE vocabularies, which split a text into pieces before tokens are merged.

A GGUF only names its pre-tokenizer, in `tokenizer.ggml.pre`, so this module has the regular expression for each name.
"""

from msgspec import Struct
from tokenizers import Regex, pre_tokenizers

from dspark.models.config import ModelConfigError

_CONTRACTION = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_LEAD = r"[^\r\n\p{L}\p{N}]?"  # the optional character before a word, usually a space
_UPPER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]"
_LOWER = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_SPACES = r"\s*[\r\n]+|\s+(?!\S)|\s+"


def _words(max_digits: int, letters: str = r"\p{L}") -> str:
    """Return the pattern that splits a text into words, numbers of up to `max_digits`, punctuation and spaces."""
    return rf"{_CONTRACTION}|{_LEAD}[{letters}]+|\p{{N}}{{1,{max_digits}}}| ?[^\s{letters}\p{{N}}]+[\r\n]*|{_SPACES}"


def _cased_words(max_digits: int, ending: str = "") -> str:
    """Return a pattern like `_words`, but which also splits camelCase. `ending` is appended to a word's pattern."""
    words = f"{_LEAD}{_UPPER}*{_LOWER}+{ending}|{_LEAD}{_UPPER}+{_LOWER}*{ending}"
    return rf"{words}|\p{{N}}{{1,{max_digits}}}| ?[^\s\p{{L}}\p{{N}}]+[\r\n/]*|{_SPACES}"


class PretokenizerRules(Struct, frozen=True):
    pattern: str | None = None
    """The regular expression for one piece, or None for GPT-2's."""
    single_digits: bool = False
    """Whether each digit is split off first."""
    whole_pieces: bool = False
    """Whether a piece that is in the vocabulary becomes that token without merges."""
    adds_bos: bool = False
    """Whether a text begins with BOS if the GGUF does not specify that."""

    def pre_tokenizer(self) -> pre_tokenizers.PreTokenizer:
        steps: list[pre_tokenizers.PreTokenizer] = []
        if self.single_digits:
            steps.append(pre_tokenizers.Digits(individual_digits=True))
        if self.pattern is not None:
            steps.append(pre_tokenizers.Split(Regex(self.pattern), "isolated"))
        steps.append(pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=self.pattern is None))
        return pre_tokenizers.Sequence(steps)


SPLITS = {
    "gpt-2": PretokenizerRules(),
    **dict.fromkeys(("smollm", "refact"), PretokenizerRules(single_digits=True)),
    **dict.fromkeys(
        ("llama-bpe", "llama3", "llama-v3"), PretokenizerRules(_words(max_digits=3), whole_pieces=True, adds_bos=True)
    ),
    **dict.fromkeys(("smaug-bpe", "dbrx"), PretokenizerRules(_words(max_digits=3))),
    **dict.fromkeys(("qwen2", "deepseek-r1-qwen"), PretokenizerRules(_words(max_digits=1))),
    "qwen35": PretokenizerRules(_words(max_digits=1, letters=r"\p{L}\p{M}")),
    **dict.fromkeys(("tekken", "pixtral"), PretokenizerRules(_cased_words(1), whole_pieces=True, adds_bos=True)),
    **dict.fromkeys(("gpt-4o", "llama4"), PretokenizerRules(_cased_words(3, f"{_CONTRACTION}?"), whole_pieces=True)),
}


def split_of(name: str) -> PretokenizerRules:
    """Return a pre-tokenizer's rules. An unknown name raises ModelConfigError, as a guess could give wrong tokens."""
    if name not in SPLITS:
        raise ModelConfigError(
            f"tokenizer.ggml.pre {name!r} is not supported (only {', '.join(SPLITS)}): "
            "use the model's Hugging Face directory"
        )
    return SPLITS[name]
