"""A model's fill-in-the-middle (FIM) tokens, and the prompts that are built from them.

In code completion, the model gets the *prefix* and the *suffix* around the cursor, and writes the *middle*. Each model
family marks these with its own special tokens, which are found by looking for them in the vocabulary.
"""

import sys
from collections.abc import Iterable, Iterator, Sequence
from copy import replace
from functools import partial
from typing import NamedTuple

from msgspec import Struct

from dspark_spark.engine.api import SamplingParams
from dspark_spark.requests.errors import ContextOverflowError
from dspark_spark.requests.generation_fields import GenerationFields
from dspark_spark.requests.prompts import Ids
from dspark_spark.requests.sampling_parameters import max_prompt_tokens
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import ServingTokenizer, decode_with_special

NO_FIM_TOKENS = "this model has no tokens to fill in the middle; serve one that has, such as Granite or Qwen2.5-Coder"


class _FimMarkers(NamedTuple):
    """The FIM tokens before the prefix, the suffix and the middle. Without `middle`, the suffix comes first."""

    prefix: str
    suffix: str
    middle: str = ""


_KNOWN_MARKERS = (
    _FimMarkers("<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"),  # Granite 4, Qwen, CodeGemma
    _FimMarkers("<fim_prefix>", "<fim_suffix>", "<fim_middle>"),  # Granite 3
    _FimMarkers(*(f"<\uff5cfim\u2581{name}\uff5c>" for name in ("begin", "hole", "end"))),  # DeepSeek-Coder
    _FimMarkers("[PREFIX]", "[SUFFIX]"),  # Codestral
)
_FILE_MARKERS = ("<|file_sep|>", "<|file_separator|>", "<file_sep>", "<|filename|>", "<filename>")
_STOP_MARKERS = ("<|fim_pad|>", "<fim_pad>", "<|repo_name|>", "<|reponame|>", "<reponame>", "<|endoftext|>")
"""Further stop tokens, which follow a document in training. An instruct model may not list them as EOS."""

Files = Sequence[tuple[str, str]]
"""The (name, text) of other source files that give context, with the most important last."""


class FimTokens(Struct, frozen=True):
    """The FIM tokens of one model.

    `file` is the token before a file's name, or empty. `stop_ids` has the stop tokens, with `form.prefix` first.
    """

    tokenizer: ServingTokenizer
    form: _FimMarkers
    file: str
    stop_ids: Ids

    def with_stop_tokens(self, params: SamplingParams) -> SamplingParams:
        """Return `params` with the FIM stop tokens added, unless the request ignores EOS."""
        return params if params.ignore_eos else replace(params, stop_token_ids=(*params.stop_token_ids, *self.stop_ids))

    def prompts(
        self,
        prefixes: Iterable[str],
        suffix: str,
        budget: int | None,
        files: Files = (),
        add_special: bool = True,
        in_steps: bool = False,
    ) -> Iterator[tuple[Ids, bool]]:
        """Yield the prompt for each prefix, and whether it was truncated to fit into `budget` tokens.

        Whole files are dropped first, then the text farthest from the cursor. The suffix may keep a quarter of the
        budget. With `in_steps`, a prefix is cut in multiples of a quarter of the budget, so that its start stays in the
        prefix cache while the user types.
        """
        tokenizer = self.tokenizer
        form = self.form
        budget = budget or sys.maxsize
        prefix_marker_ids = tokenizer.encode(form.prefix, add_special)
        middle_ids = tokenizer.encode(form.middle, False)
        leading_ids = prefix_marker_ids[: prefix_marker_ids.index(self.stop_ids[0])]  # such as BOS
        text_budget_tokens = budget - len(leading_ids) - len(middle_ids)
        encode_suffix = partial(tokenizer.encode_after, form.suffix)
        encode_prefix = partial(tokenizer.encode_after, form.prefix)
        # `TextLimit` only avoids tokenizing a huge text. It keeps more than the budget, so the exact cut follows below.
        full_suffix_ids = encode_suffix(TextLimit(budget, truncated_side="right").apply(suffix, encode_suffix))
        cut_step_tokens = max(1, text_budget_tokens // 4) if in_steps else 1
        for prefix in prefixes:
            prefix_ids = encode_prefix(TextLimit(budget, truncated_side="left").apply(prefix, encode_prefix))
            is_truncated = len(prefix_ids) + len(full_suffix_ids) > text_budget_tokens
            suffix_ids = full_suffix_ids[: max(1, text_budget_tokens // 4, text_budget_tokens - len(prefix_ids))]
            spare_tokens = text_budget_tokens - len(prefix_ids) - len(suffix_ids)
            excess_tokens = max(0, -(spare_tokens // cut_step_tokens) * cut_step_tokens)  # rounded up to whole steps
            del prefix_ids[1 : 1 + excess_tokens]  # index 0 is the prefix marker
            file_ids, kept_file_count = self._encode_files_that_fit(files, spare_tokens)
            gap_ids = (*prefix_ids, *suffix_ids, *middle_ids) if middle_ids else (*suffix_ids, *prefix_ids)
            yield (*leading_ids, *file_ids, *gap_ids), is_truncated or kept_file_count < len(files)

    def _encode_files_that_fit(self, files: Files, budget: int) -> tuple[list[int], int]:
        """Return the tokens of the last files that fit, and how many files those are.

        The header of the edited file follows them, with a dummy name, since no client sends the real one.
        """
        parts = [self._encode_file("file", "")] if self.file else [[]]
        budget -= len(parts[0])
        for name, text in reversed(files):
            try:
                TextLimit(budget).apply(name + text, partial(self._encode_file, ""))
            except ContextOverflowError:
                break
            ids = self._encode_file(name, text if text.endswith("\n") else f"{text}\n")
            if (budget := budget - len(ids)) < 0:
                break
            parts.append(ids)
        kept_count = len(parts) - 1
        ids = [token for part in reversed(parts) for token in part] if kept_count else []
        return ids, kept_count

    def _encode_file(self, name: str, text: str) -> list[int]:
        if self.file:
            return self.tokenizer.encode_after(self.file, f"{name}\n{text}")
        return self.tokenizer.encode_after(self.form.prefix, f"{text}\n")[1:]


def fim_prompt_budget(fields: GenerationFields, params: SamplingParams, max_context: int) -> int:
    """Return the number of tokens to which a FIM prompt is truncated."""
    requested_tokens = fields.truncate_prompt_tokens or -1
    return max_prompt_tokens(params, max_context) if requested_tokens == -1 else min(requested_tokens, max_context)


def find_fim_tokens(tokenizer: ServingTokenizer) -> FimTokens | None:
    """Return the vocabulary's FIM tokens, or None if it has none."""
    for form in _KNOWN_MARKERS:
        markers = list(filter(None, form))
        if len(marker_ids := _find_single_tokens(tokenizer, markers)) == len(markers):
            file_marker_ids = _find_single_tokens(tokenizer, _FILE_MARKERS)
            stop_ids = marker_ids | file_marker_ids | _find_single_tokens(tokenizer, _STOP_MARKERS)
            return FimTokens(tokenizer, form, next(iter(file_marker_ids), ""), tuple(stop_ids.values()))
    return None


def _find_single_tokens(tokenizer: ServingTokenizer, texts: Iterable[str]) -> dict[str, int]:
    """Return the id of each of `texts` that is a single token. Not every vocabulary flags FIM tokens as special."""
    encoded = {text: tokenizer.encode(text, False) for text in texts}
    single_ids = {text: ids for text, ids in encoded.items() if len(ids) == 1}
    return {text: ids[0] for text, ids in single_ids.items() if decode_with_special(tokenizer, ids) == text.encode()}
