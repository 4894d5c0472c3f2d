"""Checks a text against a grammar, without a model's vocabulary or a child process.

Nothing here bounds the work. So a client's grammar may come here only in a child with limits, after `grammar_trial`.
"""

from collections.abc import Iterable, Sequence

from llguidance import LLTokenizer, TokenizerWrapper

from dspark.sampling.grammar import GrammarSpec
from dspark.sampling.grammar_trial import GuidanceVocabulary, new_matcher, translate_grammar

FIRST_SPECIAL_ID = 256
"""The vocabulary has one token for each byte, and then the special tokens."""


def accepts(spec: GrammarSpec, special_count: int, texts: Iterable[Sequence[int]]) -> bool:
    """Return whether the Lark grammar `spec` compiles, and accepts each of the token lists `texts` as a whole text.

    `special_count` is the number of special tokens that they may use.
    """
    # A special token has no bytes. One more is added as EOS.
    pieces = [bytes([byte]) for byte in range(FIRST_SPECIAL_ID)] + [b""] * (special_count + 1)
    tokenizer = LLTokenizer(TokenizerWrapper(GuidanceVocabulary(pieces, eos=len(pieces) - 1)))
    try:
        definition, _ = translate_grammar("lark", spec.source, spec.schemas)
    except ValueError:
        return False
    initial_matcher = new_matcher(tokenizer, definition, has_schemas=True)
    for tokens in texts:
        matcher = initial_matcher.deep_copy()
        if not (matcher.consume_tokens(list(tokens)) and matcher.is_accepting()):
            return False
    return True
