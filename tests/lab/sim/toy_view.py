"""A worker with another tokenizer: it knows a text only by what the production `TranslatedText` makes of it."""

from array import array
from functools import cache
from zlib import crc32

from tokenizers import pre_tokenizers

from dspark.drafters.translation.view import TranslatedText, WordTranslator
from dspark.drafters.translation.vocabulary import TranslationVocabulary
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.random_models.pair_tokenizer import pair_tokenizer
from dspark_proto import Buffer

_PAIRED = 6
"""Every world has the first few bytes, and the worker has a token for each pair of them."""


@cache
def _translator() -> WordTranslator:
    """A token of the target's is the byte of its id."""

    def vocabulary(letters: list[str], pairs: list[tuple[str, str]]) -> TranslationVocabulary:
        tokenizer = ChatTokenizer(pair_tokenizer(letters, pairs), "", special_tokens={}, eos_ids=())
        return TranslationVocabulary(tokenizer, tokenizer.vocab_size)

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    letters = [letter for _, letter in sorted(zip(vocabulary(alphabet, []).pieces, alphabet, strict=True))]
    pairs = [(first, last) for first in letters[:_PAIRED] for last in letters[:_PAIRED]]
    return WordTranslator(vocabulary(letters, []), vocabulary(letters[::-1], pairs))


class ToyView:
    def __init__(self) -> None:
        self._view = TranslatedText(_translator(), [], 1 << 20)

    def read(self, token_ids: Buffer) -> int:
        """Take in more tokens. Returns the checksum of all the target's tokens that the worker's own spell."""
        view = self._view
        pieces = _translator().draft.pieces
        view.add(view.target_token_count, array("i", bytes(token_ids)).tolist())
        view.translate(len(view.untranslated))
        text = b"".join(pieces[token] for token in (*view.draft_tokens, *view.tail(())[0]))
        return crc32(array("i", list(text)))
