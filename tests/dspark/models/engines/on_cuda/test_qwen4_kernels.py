"""Qwen4's kernels agree with transformers and with their reference, and a token's bits never depend on its pass."""

import gc

import numpy as np
import pytest
import torch
from gguf import GGMLQuantizationType as Kind
from gguf import quantize

from dspark.models.config import IndexerConfig, NgramConfig
from dspark.models.engines.on_cuda import pinned_table, trial
from dspark.models.engines.on_cuda.paged_ngrams import NgramLookup
from dspark.models.engines.on_torch.sparse_attention import mark_visible
from dspark.models.files.ngram_table import NgramHash, NgramTable
from dspark.models.files.stored_tensor import NewerFormat, StoredTensor
from dspark.models.segments import Segment
from dspark.targets.source import open_target
from tests.dspark.drafters.mtp import qwen4_head
from tests.dspark.models import tiny_qwen4
from tests.dspark.models.engines.on_cuda.kernel_targets import load_kernels, logits_of
from tests.dspark.models.tiny_qwen4 import TOKENS, TWO_LAYERS
from tests.spark.cuda_runner.rigs import cuda_rig, logprobs_of
from tests.support.kernel_gpu import IS_INTERPRETED

pytestmark = [pytest.mark.system, pytest.mark.gpu]


def load(folder, variant, **changes):
    reference = tiny_qwen4.random_model(variant, **changes)
    for weight in reference.parameters():
        weight.copy_(weight.bfloat16())
    reference.save_pretrained(folder)
    model = load_kernels(folder)
    if model.decoder.ngram_lookup:
        model.decoder.ngram_lookup.pin(uses_kernels=True)
    return reference, model


def new_used_cache(model, slots):
    """Return a cache with what earlier requests may have left."""
    cache = model.new_cache(slots, 160)
    for tensor in *cache.networks, cache.recurrent.states, cache.recurrent.inputs, cache.recurrent.ngram_inputs:
        tensor.fill_(torch.nan)
    cache.recurrent.ngram_tokens.fill_(99)
    cache.attention_scratch[: 1 << 20] = torch.nan
    return cache


@pytest.mark.expensive_except("small")
@pytest.mark.parametrize("name", ["small", *tiny_qwen4.VARIANTS])
def test_logits_agree_with_transformers(kernel_gpu, tmp_path, name):
    is_small = name == "small"
    changes = TWO_LAYERS | {"indexer_budget": 8} if is_small else {}
    reference, model = load(tmp_path, "experts" if is_small else name, **changes)
    end = 24 if is_small else 70
    cache = new_used_cache(model, 2)
    found = torch.cat([logits_of(model, cache, [Segment(1, a, TOKENS[a:b])]) for a, b in ((0, 22), (22, end))])
    wanted = reference(torch.tensor([TOKENS[:end]])).logits[0]
    # Rounding changes the experts or the blocks of a few tokens, so the median counts, of those that drop blocks too.
    errors = (found - wanted).norm(dim=1) / wanted.norm(dim=1)
    assert errors.median() < 0.04
    assert errors[end // 2 :].median() < 0.06


@pytest.mark.expensive_except("10")
@pytest.mark.parametrize("start", [10, 58])
def test_a_token_has_equal_bits_however_it_is_computed(kernel_gpu, tmp_path, start):
    sizes = {"indexer_n_heads": 4, "indexer_budget": 8, "num_experts": 3, "num_experts_per_tok": 2}
    _, model = load(tmp_path, "experts", **TWO_LAYERS | sizes)
    cache = new_used_cache(model, 3)
    cut = start + 3  # in the middle of a block
    end = start + 8
    wanted = logits_of(model, cache, [Segment(0, 0, TOKENS[:end])], range(start, end))
    assert wanted.isfinite().all()

    logits_of(model, cache, [Segment(2, 0, TOKENS[5:7]), Segment(1, 0, TOKENS[:start], rollback_floor=start)], [0])
    wrong_drafts = Segment(1, start, [*TOKENS[start:cut], 7, 7, 7, 7])  # they complete a block, and begin another
    assert torch.equal(logits_of(model, cache, [Segment(2, 1, [5]), wrong_drafts], [1, 2, 3]), wanted[:3])

    # One slot shares the pages, and another gets them from the host.
    state = model.save_state(cache, 1, cut)
    model.copy_kv(cache, 1, 2, cut)
    model.restore_kv(cache, model.save_kv(cache, 1, cut), 0, cut)
    for slot in 0, 2:
        model.restore_state(cache, state, slot)
    batch = [Segment(slot, cut, TOKENS[cut : cut + count]) for slot, count in ((2, 5), (1, 2), (0, 3))]
    assert torch.equal(logits_of(model, cache, batch), wanted[[3, 4, 5, 6, 7, 3, 4, 3, 4, 5]])
    step_that_completes_a_block = Segment(1, cut + 2, [TOKENS[cut + 2]])
    assert torch.equal(logits_of(model, cache, [step_that_completes_a_block]), wanted[5:6])


@pytest.mark.expensive_except("odd")
@pytest.mark.parametrize(
    ("config", "heads", "head_dim", "length"),
    [(IndexerConfig(3, 24, 2, 140), 6, 48, 320), (IndexerConfig(4, 128, 4, 2048), 16, 256, 2560)],
    ids=["odd", "published"],
)
def test_attention_reads_the_best_blocks_in_any_number_of_turns(
    kernel_gpu, monkeypatch, config, heads, head_dim, length
):
    from dspark.models.engines.on_cuda.kernels import block_selection, sparse_attention

    if IS_INTERPRETED:
        monkeypatch.setattr(block_selection, "SELECTED_SCORES_PER_STEP", 64)
    else:
        length *= 16
    random = torch.Generator().manual_seed(0)
    page_count = length // 64
    order = torch.randperm(page_count, generator=random)
    block_tables = torch.stack([order, order.flip(0), torch.zeros_like(order)]).int()
    # The scores of small integers are exact, and many tie. The first request passes the end of the budget.
    index_pages = torch.randint(
        -1, 2, (page_count, 2, 64 // config.block_tokens, config.head_dim // 2), generator=random
    )
    index_queries = torch.randint(-1, 2, (20, config.heads, config.head_dim), generator=random)
    pages = torch.randn(page_count, 2, 2, 64, head_dim, generator=random).bfloat16()
    queries = torch.randn(20, heads, head_dim, generator=random).bfloat16()
    requests = (slice(0, 10), config.budget_tokens - 3), (slice(10, 19), length - 9)
    slots = torch.tensor([0] * 10 + [1] * 9 + [2])
    positions = torch.tensor([*(start + n for rows, start in requests for n in range(rows.stop - rows.start)), 0])
    first_keys = torch.zeros_like(positions)  # a drafter may have a window, with or without a choice of blocks
    first_keys[[3, 12, 14, 17, 18]] = torch.tensor([1, 71, length - 100, length - 2, length - 1])

    wanted = torch.zeros(20, heads, head_dim)
    for slot, (rows, start) in enumerate(requests):
        block_keys = index_pages[block_tables[slot]].transpose(1, 2).reshape(-1, config.head_dim)
        mask = mark_visible(config, index_queries[rows], block_keys, start, first_keys[rows])
        keys, values = pages[block_tables[slot]].permute(1, 2, 0, 3, 4).flatten(2, 3)[:, :, : mask.shape[1]].float()
        wanted[rows] = torch.nn.functional.scaled_dot_product_attention(
            queries[rows].float().transpose(0, 1), keys, values, mask, scale=0.2, enable_gqa=True
        ).transpose(0, 1)

    addresses = block_tables.cuda(), slots.cuda(), positions.cuda()
    index_inputs = index_queries.bfloat16().cuda(), config, index_pages.bfloat16().cuda(), addresses
    first_keys = first_keys.cuda()
    span_count = 3 if head_dim == 48 else 17
    results = []
    for tokens_per_turn in 16, 32:
        scores = torch.full((tokens_per_turn * length // config.block_tokens,), torch.nan, device="cuda")
        parts = torch.full((tokens_per_turn * heads * span_count * (head_dim + 16),), torch.nan, device="cuda")
        selected = block_selection.select(*index_inputs, first_keys, scores)
        attended = sparse_attention.attend(
            queries.cuda(), config, selected, pages.cuda(), addresses, first_keys, 0.2, parts
        )
        results.append(attended.cpu())
    assert torch.equal(*results)
    assert ((results[0] - wanted.flatten(1)).norm(dim=1) <= 0.01 * wanted.flatten(1).norm(dim=1)).all()


@pytest.mark.parametrize(
    ("kind", "scale"), [(Kind.BF16, 1), (Kind.BF16, 0.3), (Kind.Q4_0, 1), (NewerFormat.F8_E4M3, 0.3)], ids=str
)
def test_a_pinned_table_gives_the_bits_of_its_file(kernel_gpu, tmp_path, monkeypatch, kind, scale):
    monkeypatch.setattr(pinned_table, "_PIECE_BYTES", 1000)
    config = NgramConfig(layer=0, size=4, heads_per_size=3, head_dim=96, convolution=2, end_id=0, image_id=0)
    rng = np.random.default_rng(0)
    values = rng.standard_normal((200, 96), np.float32)
    is_fp8 = kind is NewerFormat.F8_E4M3
    data = (
        torch.from_numpy(values).to(torch.float8_e4m3fn).view(torch.uint8).numpy() if is_fp8 else quantize(values, kind)
    )
    data.tofile(tmp_path / "table")
    mapped = np.memmap(str(tmp_path / "table"), np.uint8, "r").reshape(200, -1)
    shards = [StoredTensor(int(kind), part, (len(part), 96)) for part in (mapped[130:], mapped[:130])]
    overflowing_multipliers = rng.integers(1 << 62, size=4).tolist()
    constants = NgramHash(overflowing_multipliers, [19, 23, 29] * 3, [20 * head + 11 for head in range(9)])
    look_up = NgramLookup(NgramTable(config, constants, shards, scale), torch.device("cuda"), torch.bfloat16)
    windows = torch.from_numpy(rng.integers(250_000, size=(9, 4))).cuda()
    from_disk = look_up(windows)
    look_up.pin(uses_kernels=True)
    assert torch.equal(look_up(windows), from_disk)
    if kernel_gpu:
        assert len(kernel_gpu.registered_bytes) == 1
        del look_up
        gc.collect()
        assert not kernel_gpu.registered_bytes


@pytest.mark.expensive
def test_its_mtp_head_and_the_place_of_its_table_change_no_text(kernel_gpu, tmp_path):
    folder = qwen4_head.write_often_right(tmp_path, **TWO_LAYERS)
    sizes = {"kernels": True, "max_context": 512, "depth": 2 if IS_INTERPRETED else 4}
    answer_tokens = 6 if IS_INTERPRETED else 300
    requests = [(TOKENS[:18], {}), (TOKENS[30:35], {"temperature": 0.2, "lane": "match", "seed": 1})]
    alone = cuda_rig(folder, **sizes, pins_table=False)
    wanted = [alone.answer(prompt, max_tokens=answer_tokens, logprobs=2, **fields) for prompt, fields in requests]
    for pins_table in [True] if IS_INTERPRETED else [True, False]:
        rig = cuda_rig(folder, f"mtp:{folder}", **sizes, pins_table=pins_table)
        with torch.inference_mode():  # as the start does on a GPU
            rig.engine.core.model_runner._proposer._run_on_padding(2)
        found = [rig.ask(prompt, max_tokens=answer_tokens, logprobs=2, **fields) for prompt, fields in requests]
        rig.finish(*found, limit=5000)
        assert [(each.ids, logprobs_of(each)) for each in found] == [(each.ids, logprobs_of(each)) for each in wanted]
        assert sum(reader.last.stats.accepted for reader in found) > 0


def test_a_wrong_selection_fails_the_trial(kernel_gpu, monkeypatch):
    from dspark.models.engines.on_cuda.kernels import block_selection

    arguments = torch.device("cuda"), IndexerConfig(heads=4, head_dim=128, block_tokens=4, budget_tokens=2048)
    assert trial._compare_selections(*arguments) is None
    select = block_selection.select
    monkeypatch.setattr(block_selection, "select", lambda queries, *others: select(queries.roll(1, 0), *others))
    assert "wrong blocks" in trial._compare_selections(*arguments)


@pytest.mark.expensive
def test_qwen4_passes_the_trial(kernel_gpu, tmp_path):
    tiny_qwen4.write(tmp_path, **TWO_LAYERS, indexer_n_heads=4)
    assert trial.find_kernel_fault("cuda", open_target(str(tmp_path)).config) is None
