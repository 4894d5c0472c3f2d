"""Decides which phrases a tuned drafter keeps of the drafter that it started from.

The phrases that ship with dspark are public, and are kept by default. Any others may be answers to somebody's private
prompts, so they are kept only with `--phrases`. A run appends its own answers, so shipped ones are always at the start.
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
    found = phrases.read(initial.directory, initial.config.vocab_size)
    if found is None or wanted:
        return found
    shipped = _find_shipped_start(found)
    if shipped is None or len(shipped.corpus) < len(found.corpus):
        say("--initial has phrases that do not ship with dspark and may be private: only --phrases keeps them")
    return shipped


def _find_shipped_start(found: Phrases) -> Phrases | None:
    """Return the shipped phrases with which these begin, if there are any."""
    for directory in SHIPPED.values():
        shipped = phrases.read(directory, drafter_config.read(directory).vocab_size)
        if shipped is not None and np.array_equal(shipped.corpus, found.corpus[: len(shipped.corpus)]):
            return shipped
    return None


def extend(kept: Phrases | None, text: NDArray[np.int32]) -> NDArray[np.int32]:
    """Return the text of the kept phrases, followed by as much of `text` as a file can hold."""
    if kept is None:
        return text
    return np.concatenate([kept.corpus, np.array([BREAK], np.int32), text])[:MAX_TOKENS]
