"""What a round delivers: no draft behind the end of the text counts, and none behind a stand-in is committed."""

from dataclasses import dataclass

import pytest

from dspark.sampling.grammar import SubstitutedToken
from tests.support.token_automaton import TokenAutomaton


@dataclass(frozen=True, eq=False)
class NoOdd(TokenAutomaton):
    """Any token may be chosen, and 2 stands in for an odd one."""

    def after(self, token):
        return SubstitutedToken(2, self) if token % 2 else self


@pytest.mark.parametrize("more", [{}, {"temperature": 1.0, "seed": 3, "lane": "match"}], ids=str)
def test_a_stand_in_ends_the_round_and_the_text_is_that_without_drafts(rig, more):
    vocab = rig.parts.model.config.vocab_size
    asked = {"grammar": NoOdd([dict.fromkeys(range(vocab), 0)], vocab), "max_tokens": 16, "logprobs": 0} | more
    drafted, alone = (rig.answer([5, 6, 7], speculate=on, **asked) for on in (True, False))
    assert drafted.ids == alone.ids == [entry.token_id for delta in drafted.deltas for entry in delta.logprobs]
    assert (2 in drafted.ids, drafted.last.stats.accepted > 0, any(token % 2 for token in drafted.ids)) == (
        True,
        True,
        False,
    )
    assert "lift the ban" in rig.answer([5, 6, 7], bad_words=((2,),), **asked).last.error


def test_only_delivered_drafts_count(rig):
    prompt = [5, 6, 7]
    whole = rig.answer(prompt, max_tokens=30, temperature=1.0, seed=1)
    rounds = [delta.token_ids for delta in whole.deltas]
    earlier = [{token for ids in rounds[:index] for token in ids} for index in range(len(rounds))]
    stop = next(ids[0] for ids, seen in zip(rounds, earlier, strict=True) if len(ids) > 2 and ids[0] not in seen)
    before = rig.total("spec_decode_num_accepted_tokens_total")
    cut = rig.answer(prompt, max_tokens=30, temperature=1.0, seed=1, stop_token_ids=(stop,))
    assert (cut.last.token_ids, cut.last.from_draft) == ((stop,), (True,))
    delivered = sum(flag for delta in cut.deltas for flag in delta.from_draft)
    assert cut.last.stats.accepted == rig.total("spec_decode_num_accepted_tokens_total") - before == delivered
