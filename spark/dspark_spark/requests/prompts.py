"""Converts the prompts of a validated request to token ids.

`prompt` may be a text, a list of texts, token ids, or a list of such lists. Every resulting prompt has at least one
token, and only ids in the vocabulary. `TextLimit` keeps a text that is far too long from being tokenized whole.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from copy import replace

from msgspec import Struct

from dspark.images.interface import ImageTile, PreparedImage, PromptImage
from dspark_spark.requests.errors import ContextOverflowError, bad_request
from dspark_spark.requests.long_runs import shorten_long_runs
from dspark_spark.requests.schema import CompletionRequest
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import ServingTokenizer, TextTokenizer

Ids = tuple[int, ...]

IMAGE_TOKEN_ID = 0
"""The id that a prompt has for each image token. The target gets an embedding in its place."""
_CUT_MARGIN_TOKENS = 256
"""The tokens that are read beyond a cut, so that the kept tokens are the same as for the whole text."""
_TYPICAL_TOKEN_CHARS = 6
_SPARSE_TOKEN_CHARS = 24
"""The characters for each token from which a text is suspected of having huge words or gaps."""


class TokenizedPrompt(Struct, frozen=True):
    """The token ids of a prompt, and the images among them."""

    ids: Ids
    images: tuple[PromptImage, ...] = ()

    def drop_first(self, count: int) -> TokenizedPrompt:
        """Return the prompt without its first `count` tokens. An image that the cut would split is dropped whole."""
        for prompt_image in self.images:
            if prompt_image.start < count:
                count = max(count, prompt_image.start + len(image_token_ids(prompt_image.image)))
        kept_images = tuple(
            replace(prompt_image, start=prompt_image.start - count)
            for prompt_image in self.images
            if prompt_image.start >= count
        )
        return TokenizedPrompt(self.ids[count:], kept_images)

    def keep_first(self, count: int) -> TokenizedPrompt:
        """Return the prompt's first `count` tokens. An image that the cut would split is dropped whole."""
        for prompt_image in self.images:
            if prompt_image.start < count < prompt_image.start + len(image_token_ids(prompt_image.image)):
                count = prompt_image.start
        kept_images = tuple(prompt_image for prompt_image in self.images if prompt_image.start < count)
        return TokenizedPrompt(self.ids[:count], kept_images)


def image_token_ids(image: PreparedImage) -> list[int]:
    """Return the ids that stand for an image in a prompt, with the text tokens around its tiles."""
    ids: list[int] = []
    for piece in image.pieces:
        ids += [IMAGE_TOKEN_ID] * piece.token_count if isinstance(piece, ImageTile) else [piece]
    return ids


def splice_images(ids: Sequence[int], image_by_id: Mapping[int, PreparedImage]) -> TokenizedPrompt:
    """Build a prompt in which each id that is a key of `image_by_id` is replaced by that image's tokens."""
    spliced: list[int] = []
    images = []
    for token_id in ids:
        if token_id in image_by_id:
            images.append(PromptImage(len(spliced), image_by_id[token_id]))
            spliced += image_token_ids(image_by_id[token_id])
        else:
            spliced.append(token_id)
    return TokenizedPrompt(tuple(spliced), tuple(images))


def max_prompt_bytes(tokenizer: TextTokenizer, max_context: int) -> int:
    """Return the size of the longest text that could fit the context."""
    return max_context * tokenizer.max_token_bytes


def text_prompt(tokenizer: ServingTokenizer, text: str, limit: TextLimit, add_special: bool = True) -> Ids:
    """Tokenize a text, in which a special token's text becomes that token. Raises ContextOverflowError."""
    if limit.truncated_side is None:
        check_size(tokenizer, (text,), limit.max_context, limit.param)
    return tuple(tokenizer.encode(limit_text(tokenizer, text, limit), add_special))


def limit_text(tokenizer: TextTokenizer, text: str, limit: TextLimit) -> str:
    """Apply `limit` to a text before it is tokenized: truncate it roughly, or raise ContextOverflowError."""
    return limit.apply(text, lambda piece: tokenizer.encode(piece, False))


def tokenize_kept_part(
    tokenizer: TextTokenizer, text: str, kept_tokens: int, *, keeps_end: bool = False, add_special: bool = False
) -> list[int]:
    """Tokenize only as much of a text as a truncation to `kept_tokens` needs. The caller truncates the result."""
    wanted_tokens = kept_tokens + _CUT_MARGIN_TOKENS
    limit = TextLimit(kept_tokens, truncated_side="left" if keeps_end else "right")
    part_chars = wanted_tokens * _TYPICAL_TOKEN_CHARS
    while True:
        part = text[-part_chars:] if keeps_end else text[:part_chars]
        ids = tokenizer.encode(limit_text(tokenizer, part, limit), add_special)
        if len(ids) >= wanted_tokens or part_chars >= len(text):
            return ids
        if part_chars >= wanted_tokens * _SPARSE_TOKEN_CHARS:
            text = shorten_long_runs(tokenizer, text, sample=part)
        part_chars *= 2  # the estimate was too low, as for a text with many spaces that give no tokens


def check_size(tokenizer: ServingTokenizer, texts: Iterable[str], max_context: int, path: str) -> None:
    """Raise ApiError 400 for texts that cannot fit the context, however well they tokenize."""
    size_bytes = sum(len(text.encode()) for text in texts)
    if size_bytes > max_prompt_bytes(tokenizer, max_context):
        raise ContextOverflowError(math.ceil(size_bytes / tokenizer.max_token_bytes), max_context, path, size_bytes)


def completion_prompts(
    tokenizer: ServingTokenizer, fields: CompletionRequest, max_prompts: int, max_context: int
) -> list[Ids]:
    """Return the ids of each prompt of a /v1/completions body. Raises ApiError 400 with the wrong element's path."""
    prompt: object = fields.prompt
    if isinstance(prompt, str) or (isinstance(prompt, list) and all_ints(prompt)):
        return [_one_prompt(tokenizer, fields, prompt, max_context, "prompt")]
    if not isinstance(prompt, list):
        raise bad_request("prompt: give a string, a list of strings, a list of token ids or lists of them", "prompt")
    if len(prompt) > max_prompts:
        raise bad_request(f"prompt: {len(prompt)} prompts, at most {max_prompts} in one request", "prompt")
    return [_one_prompt(tokenizer, fields, item, max_context, f"prompt[{index}]") for index, item in enumerate(prompt)]


def check_ids(tokenizer: TextTokenizer, ids: Sequence[int], path: str) -> Ids:
    """Return the ids as a tuple. Raises ApiError 400, naming `path`, for an id outside the vocabulary."""
    for index, token_id in enumerate(ids):
        if not 0 <= token_id < tokenizer.vocab_size:
            id_path = f"{path}[{index}]"
            message = f"{id_path}: {token_id} is no token id; they go from 0 to {tokenizer.vocab_size - 1}"
            raise bad_request(message, id_path)
    return tuple(ids)


def _one_prompt(
    tokenizer: ServingTokenizer, fields: CompletionRequest, item: object, max_context: int, path: str
) -> Ids:
    if isinstance(item, str):
        limit = TextLimit(max_context, path, fields.truncated_side())
        return require_tokens(text_prompt(tokenizer, item, limit, fields.add_special_tokens is not False), path)
    if isinstance(item, list) and item and all_ints(item):
        return check_ids(tokenizer, item, path)
    raise bad_request(f"{path}: give a text or a non-empty list of token ids", path)


def all_ints(items: Sequence[object]) -> bool:
    return all(type(item) is int for item in items)


def require_tokens(ids: Sequence[int], path: str) -> Ids:
    """Return the ids as a tuple. Raises ApiError 400, naming `path`, if there are none."""
    if not ids:
        raise bad_request(f"{path}: the prompt has no tokens; give at least one", path)
    return tuple(ids)
