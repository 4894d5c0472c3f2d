"""Each token of a position has its own key in a completion's `top_logprobs`."""

from types import SimpleNamespace

import pytest

from dspark_spark.engine.api import TokenLogprob
from dspark_spark.http.logprobs import LogprobFormatter

BYTE_A, PIECE_A, PIECE_B = 65, 300, 301
PIECES = {BYTE_A: b"A", PIECE_A: b"A", PIECE_B: b"B"}


@pytest.mark.parametrize(("sampled", "name"), [(PIECE_A, "A"), (BYTE_A, "token_id:65")])
def test_a_piece_keeps_its_text_beside_the_byte_token_of_the_same_text(sampled, name):
    tokenizer = SimpleNamespace(decode_bytes=lambda ids: PIECES[ids[0]])
    top = {BYTE_A: -1.0, PIECE_B: -2.0, PIECE_A: -3.0}
    entry = TokenLogprob(sampled, top[sampled], 1, tuple(top.items()))
    logprobs = LogprobFormatter(tokenizer).text([BYTE_A, sampled], [None, entry], 3, [0, 1])
    assert logprobs.tokens == ["A", name]
    assert logprobs.top_logprobs == [None, {"token_id:65": -1.0, "B": -2.0, "A": -3.0}]
