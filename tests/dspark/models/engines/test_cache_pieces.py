"""Every engine transfers KV entries in blocks, through files and between caches, and frees a slot's memory."""

import random
from copy import replace
from functools import partial

import numpy as np
import psutil
import pytest

from dspark.models.config import DecoderConfig
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed.cache import PackedCache
from dspark.models.saved import TRANSFER_BLOCK
from dspark.models.segments import Segment
from dspark.random_models.tiny_pair import write_target, write_target_with_mtp_head
from dspark.targets.source import open_target
from tests.support.tiny_gguf import write_gguf

TEXT = random.Random(1).choices(range(5, 200), k=600)
PACKED, TORCH = ModelEngineOptions("packed", threads=1), ModelEngineOptions("torch", dtype="fp32")
LLAMA = ModelEngineOptions(
    "llama.cpp", threads=1, n_gpu_layers=0, cache_type_k="f32", cache_type_v="f32", flash_attn="off"
)
write_wide = partial(write_target, head_dim=64, max_position_embeddings=1024)
CASES = {
    "packed": (write_wide, PACKED),
    "packed in 8 bits": (write_wide, replace(PACKED, kv_cache_dtype="int8")),
    "packed recurrent": (write_target_with_mtp_head, PACKED),
    "packed windows": (partial(write_wide, architecture="MistralForCausalLM", sliding_window=40), PACKED),
    "torch": (write_wide, TORCH),
    "torch recurrent": (write_target_with_mtp_head, TORCH),
    "llama.cpp": (lambda folder: write_gguf(folder / "model.gguf", "gemma2"), LLAMA),
    "llama.cpp recurrent": (lambda folder: write_gguf(folder / "model.gguf", "lfm2"), LLAMA),
}


@pytest.fixture(
    scope="module", params=[pytest.param(n, marks=[pytest.mark.system] if "llama" in n else []) for n in CASES]
)
def model(request, tmp_path_factory):
    write, options = CASES[request.param]
    if options is LLAMA:
        request.getfixturevalue("with_llama_cpp")
    return register.choose(open_target(str(write(tmp_path_factory.mktemp("model")))), options).load(1024)


def run(model, cache, slot, start, end):
    return model.forward(cache, [Segment(slot, start, TEXT[start:end], end)], logit_rows=[0]).logits.copy()


def check_same(model, found, wanted):
    np.testing.assert_allclose(found, wanted, rtol=0, atol=0.03 if "llama" in model.description.layout else 0)


def as_from_a_file(saved):
    """Return the arrays unaligned and read-only."""
    assert all(type(part) is np.ndarray and part.flags.c_contiguous for part in saved)
    return [np.frombuffer(b" " + part.tobytes(), np.uint8, offset=1) for part in saved]


@pytest.mark.expensive_except("packed*")
def test_pieces_go_into_another_slot_or_cache_between_passes(model):
    first, second, hit = model.new_cache(2, 640), model.new_cache(3, 1000), 528
    run(model, first, 1, 0, hit)
    state = as_from_a_file(model.save_state(first, 1, hit)) if model.description.saves_states else None
    wanted = run(model, first, 1, hit, 600)
    model.forward(second, [Segment(2, 0, TEXT[::-1])], logit_rows=[])
    for start in range(0, hit, TRANSFER_BLOCK):
        piece = as_from_a_file(model.save_kv(first, 1, min(start + TRANSFER_BLOCK, 600), start))
        model.restore_kv(second, piece, 2, min(start + TRANSFER_BLOCK, hit), start)
        model.copy_kv(first, 1, 0, min(start + TRANSFER_BLOCK, hit), start)
        model.forward(second, [Segment(slot, 0, TEXT[7:40]) for slot in (0, 1)], logit_rows=[])
    for cache, slot in ((second, 2), (first, 0)):
        if state:
            model.restore_state(cache, state, slot)
        check_same(model, run(model, cache, slot, hit, 600), wanted)


def test_a_piece_joins_rows_that_end_in_a_round_of_drafts(model):
    """This happens when the disk tier extends the hit of a chat's last turn, and others have had a pass since."""
    cache = model.new_cache(3, 640)
    run(model, cache, 0, 0, TRANSFER_BLOCK - 3)
    model.forward(cache, [Segment(0, TRANSFER_BLOCK - 3, TEXT[TRANSFER_BLOCK - 3 : TRANSFER_BLOCK + 1])])
    model.forward(cache, [Segment(slot, 0, TEXT[:300], 300) for slot in (1, 2)], logit_rows=[])
    model.restore_kv(cache, model.save_kv(cache, 1, 300, TRANSFER_BLOCK), 0, 300, TRANSFER_BLOCK)
    if model.description.saves_states:
        model.restore_state(cache, model.save_state(cache, 1, 300), 0)
    np.testing.assert_allclose(*(run(model, cache, slot, 300, 310) for slot in (0, 2)), rtol=0, atol=0.03)


def test_bytes_that_do_not_fit_are_refused(model):
    cache = model.new_cache(2, 640)
    run(model, cache, 0, 0, 300)
    calls = [(model.save_kv(cache, 0, 256), lambda saved: model.restore_kv(cache, saved, 1, 256))]
    if model.description.saves_states:
        calls.append((model.save_state(cache, 0, 300), lambda saved: model.restore_state(cache, saved, 1)))
    for saved, restore in calls:
        head, *parts = saved
        shorter, longer = parts[0][:-4], np.append(parts[0], head[:8])
        damaged = [[], [head], parts, [head[:8], *parts], [~head, *parts], [*saved, head]]
        damaged += [[head, part, *parts[1:]] for part in (shorter, longer) if part.size]
        for wrong in damaged + [other for other, _ in calls if other is not saved]:
            with pytest.raises(ValueError, match="saved"):
                restore(wrong)
    for count, start in ((257, 0), (300, 256), (256, 16)):
        with pytest.raises(ValueError, match="positions"):
            model.restore_kv(cache, calls[0][0], 1, count, start)


@pytest.mark.expensive_except("packed*")
def test_a_slot_goes_on_behind_what_it_keeps(model):
    cache = model.new_cache(2, 640)
    run(model, cache, 0, 0, 290)
    state = model.save_state(cache, 0, 290) if model.description.saves_states else None
    wanted = run(model, cache, 0, 290, 600)
    model.free_slot(cache, 0, 290)
    for _ in range(2):  # the second time, the state has stayed
        if state:
            model.restore_state(cache, state, 0)
        model.free_slot(cache, 0, 290)
        check_same(model, run(model, cache, 0, 290, 600), wanted)


def test_eight_long_slots_take_what_is_written_and_give_it_back():
    """The sizes of Qwen3-8B, for which they have 288 GiB of addresses."""
    config, process = DecoderConfig(8, 32, 36, 32, 8, 128, 32, 1e-6, 1 << 18, True), psutil.Process()
    cache, size = PackedCache(config, 8, 1 << 18, columns=32), 512 * 4 * config.key_elements_per_token
    before = process.memory_info().rss

    def taken():
        return round((process.memory_info().rss - before) / size, 1)

    cache.copy_rows(0, 7, 512)
    assert taken() == 1
    cache.free_slot(7, 256)
    assert taken() == 0.5
    cache.free_slot(7)
    assert taken() == 0
