"""Sliding windows in the compiled pass, together with every other departure from a Llama."""

from copy import replace

import numpy as np
import pytest
import torch

from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.loading import read_weights
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.native import step_library
from tests.dspark.models.random_sources import source_of

pytestmark = [
    pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built"),
    pytest.mark.parametrize("instructions", step_library.usable_instructions()),
]
TOKENS = [(7 * n * n + n) % 61 for n in range(90)]
# Windows of one position, of less than a tile of rows, of exactly a panel, and of more than the widest panel.
PLAIN = DecoderConfig(64, 64, 6, 2, 2, 32, 96, 1e-5, 128, True, windows=(41, 1, 3, 0, 16, 32))
DEPARTING = replace(
    PLAIN,
    heads=4,
    kv_heads=1,
    qk_norm=True,
    window_rope_theta=50.0,
    unrotated_layers=(2,),
    query_scale=0.7,
    embedding_scale=8.0,
    output_norms=True,
    gelu=True,
)
configs = pytest.mark.parametrize("config", [PLAIN, DEPARTING], ids=["plain", "departing"])


def packed(config, **options):
    return PackedTarget(config, dict(source_of(config).stored()), **{"threads": 1} | options)


def rows_of(model, cache, *segments):
    result = model.forward(cache, segments, tap_layers=(1, 4))
    return [logits.tobytes() + taps.tobytes() for logits, taps in zip(result.logits, result.taps, strict=True)]


@pytest.mark.expensive_except("4-*")
@configs
@pytest.mark.parametrize(("kv_bytes", "within"), [(4, 1e-5), (2, 3e-3), (1, 6e-2)])
def test_logits_and_taps_are_those_of_torch(config, kv_bytes, within, instructions):
    found, wanted = (
        model.forward(model.new_cache(1, 96), [Segment(0, 0, TOKENS)], tap_layers=(1, 4))
        for model in (
            packed(config, kv_bytes=kv_bytes, instructions=instructions),
            TargetModel(config, read_weights(source_of(config))),
        )
    )
    assert (torch.from_numpy(found.logits) - wanted.logits).abs().max() < within * wanted.logits.abs().max()
    taps = torch.from_numpy(found.taps).view(torch.bfloat16)
    assert (taps - wanted.taps).abs().max() < (within + 2**-7) * wanted.taps.abs().max()


@pytest.mark.expensive_except("2-*")
@configs
@pytest.mark.parametrize("kv_bytes", [4, 2, 1])
def test_a_row_has_the_same_bits_in_any_company_and_after_a_copy(config, kv_bytes, instructions):
    model = packed(config, kv_bytes=kv_bytes, instructions=instructions)
    cache = model.new_cache(17, 96)
    alone = [rows_of(model, cache, Segment(16, at, [token]))[0] for at, token in enumerate(TOKENS)]
    blocks = [Segment(slot, 5 * slot, TOKENS[5 * slot :][: 1 + slot % 9]) for slot in range(16)]
    for threads in (1, 3):
        model = packed(config, kv_bytes=kv_bytes, instructions=instructions, threads=threads)
        assert rows_of(model, cache, Segment(0, 0, TOKENS)) == alone
        for block in blocks:
            model.copy_kv(cache, 16, block.slot, block.start)
        assert rows_of(model, cache, *blocks) == [row for b in blocks for row in alone[b.start :][: len(b.tokens)]]
        assert rows_of(model, cache, blocks[14]) == alone[70:76]


def test_what_lies_before_the_window_is_not_read(instructions):
    """Even a weight of zero would carry a NaN into the row."""
    config = replace(PLAIN, layers=1, windows=(9,), tied_embeddings=False)
    stored = dict(source_of(config).stored())
    stored["model.embed_tokens.weight"].data[63] = 0xFF
    model = PackedTarget(config, stored, instructions=instructions, threads=1)
    cache = model.new_cache(2, 96)
    model.forward(cache, [Segment(0, 0, TOKENS[:53]), Segment(1, 0, [63] * 45 + TOKENS[45:53])], logit_rows=())
    logits = model.forward(cache, [Segment(0, 53, [5]), Segment(1, 53, [5]), Segment(1, 52, [TOKENS[52]])]).logits
    assert np.array_equal(logits[0], logits[1])
    assert np.isnan(logits[2]).all()
