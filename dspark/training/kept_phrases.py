"""Decides which phrases a fine-tuned drafter inherits from its `--initial` checkpoint.

*Phrases* are a text of the target's answers that is stored with a drafter, for n-gram lookup. The phrases that ship
with dspark are public, and are kept by default. Others may be answers to private prompts, and are kept only with
`--phrases`. A run appends its own answers, so shipped phrases are always at the start.
"""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from dspark.drafters.blocks import drafter_config, phrases
from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
from dspark.drafters.blocks.phrases import BREAK, MAX_TOKENS, Phrases
from dspark.startup.speculative import SHIPPED


def choose(initial: DrafterCheckpoint | None, wanted: bool | None, say: Callable[[str], None]) -> Phrases | None:
    """Return the phrases to keep. `wanted` is True for `--phrases`, False for `--no-phrases`, and else None."""
    if initial is None or wanted is False:
        return None
    initial_phrases = phrases.read(initial.directory, initial.config.vocab_size)
    if initial_phrases is None or wanted:
        return initial_phrases
    shipped = _find_shipped_start(initial_phrases)
    if shipped is None or len(shipped.corpus) < len(initial_phrases.corpus):
        say("--initial has phrases that do not ship with dspark and may be private: only --phrases keeps them")
    return shipped


def _find_shipped_start(initial_phrases: Phrases) -> Phrases | None:
    """Return the shipped phrases with which these begin, if there are any."""
    for directory in SHIPPED.values():
        shipped = phrases.read(directory, drafter_config.read(directory).vocab_size)
        if shipped is not None and np.array_equal(shipped.corpus, initial_phrases.corpus[: len(shipped.corpus)]):
            return shipped
    return None


def extend(kept: Phrases | None, text: NDArray[np.int32]) -> NDArray[np.int32]:
    """Return the text of the kept phrases, followed by as much of `text` as a file can hold."""
    if kept is None:
        return text
    return np.concatenate([kept.corpus, np.array([BREAK], np.int32), text])[:MAX_TOKENS]
