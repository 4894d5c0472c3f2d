"""A drafter for the tap behind the final norm that computes nothing, and keeps all that it was told."""

from copy import replace
from pathlib import Path

import numpy as np

from dspark.drafters.kind import DraftOutput
from dspark.drafters.third_party import ThirdPartySpec
from dspark_proto import FINAL_NORM

DRAFTS = 3
"""Where its chains end. Each draft is the token before it plus one."""


class Scribe:
    """`rounds` has the scope, the tokens with the anchor, and the taps that each round began with."""

    stop_below, works_ahead, has_constant_pass_time = 0.0, False, True

    def __init__(self, vocab, rounds):
        self.draft_ids, self.rounds = np.arange(vocab, dtype=np.int32), rounds
        self._slots = {}

    def open(self, slot, scope):
        self._slots[slot] = scope, [], []

    def close(self, slot):
        del self._slots[slot]

    def add_tokens(self, slot, first, tokens):
        known = self._slots[slot][1]
        assert first <= len(known)
        known[first : first + len(tokens)] = tokens

    def add_taps(self, slot, first, taps):
        self._slots[slot][2].extend(taps.tolist())

    def catch_up(self):
        return False

    def begin(self, chains):
        for chain in chains:
            scope, tokens, taps = self._slots[chain.slot]
            self.rounds.append((scope, [*tokens, *chain.tokens], list(taps)))

    def next_logits(self, chains):
        for chain in chains:
            following = (chain.tokens[-1] + 1) % len(self.draft_ids)
            yield DraftOutput(None, None, following) if len(chain.tokens) <= DRAFTS else None


def with_scribe(parts, width=None):
    """The same target, and the list in which all its workers note their rounds."""
    rounds = []
    width = width or parts.compatibility.tap_width
    declared = replace(parts.compatibility, tap_layers=(FINAL_NORM,), tap_width=width)
    drafter = replace(parts.drafter, config=ThirdPartySpec(Path("scribe"), declared))

    def load(slots, length):
        return Scribe(declared.vocab_size, rounds)

    return replace(parts, drafter=drafter, compatibility=declared, load=load), rounds
