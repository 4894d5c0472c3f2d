"""Over the paged KV cache, every kind of block drafter gives the logits that it gives on plain torch."""

import pytest
import torch

from dspark.drafters.blocks.drafter_config import ConvolutionConfig, SelectorConfig
from dspark.drafters.blocks.on_device.paged_proposer import PagedBlockProposer
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.drafters.proposer import Text
from dspark.models.engines.on_cuda.attention_plan import HeadSizes
from dspark.models.engines.on_cuda.paged_batch import PagedBatch, SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.families import from_hf
from dspark.models.segments import Segment
from dspark.random_models import tiny_pair
from tests.lab.fake_cuda import CapturedReference, FakeCuda

pytestmark = pytest.mark.system

DFLASH = {"markov_rank": 0, "confidence_head": False, "first_row": 1}
KINDS = {
    "dspark": {},
    "recurrent-head": {"markov_head": "rnn"},
    "dflash": DFLASH,
    "windows": {"windows": (8, 0), "causal": (1,)},
    "sliding-windows": DFLASH | {"windows": (8, 3), "window_slides": True},
    "dflash2": DFLASH
    | {"convolution": ConvolutionConfig(2, 8), "selector": SelectorConfig(4, 16), "draft_vocab_size": 288},
    "gemma": {"gemma": True, "values_from_keys": True, "embedding_scale": 2.0, "logit_cap": 5.0},
}
LENGTHS = (5, 62, 270)
DRAFT = 9


def check_against_worker(kind, operators, dtype, tolerance):
    config = tiny_pair.drafter_config(from_hf(tiny_pair.hf_config()), **KINDS[kind])
    random = torch.Generator().manual_seed(0)
    weights = tiny_pair.drafter_weights(config)
    weights["embed_tokens.weight"] = torch.randn(config.vocab_size, config.hidden_size, generator=random)
    weights = {name: weight.to("cuda", dtype) for name, weight in weights.items()}
    network = DrafterNetwork(config, weights, max_positions=300)
    taps = [torch.randn(length, config.tap_width, generator=random).to("cuda", dtype) for length in LENGTHS]

    contexts = network.new_contexts(len(LENGTHS), 300)
    for slot, rows in enumerate(taps):
        contexts.extend(slot, 0, rows)
    blocks = contexts.blocks([(slot, length, 7) for slot, length in enumerate(LENGTHS)], [3] * len(LENGTHS))
    wanted = [[network.draft_logits(block, [7, DRAFT, DRAFT][: index + 1]) for block in blocks] for index in range(3)]

    network = DrafterNetwork(config, weights, paged_operators=operators, max_positions=300)
    proposer = PagedBlockProposer(network, torch.arange(1, device="cuda"), bonus=None)
    cache = PagedKVCache(proposer.kv_shapes, len(LENGTHS), 300, None, network.device, dtype)
    cache.networks[-1].fill_(torch.nan)
    proposer.attach(cache, 512)
    batch = PagedBatch([HeadSizes(config.heads, config.kv_heads, config.head_dim)], 512, network.device)
    segments = [Segment(slot, 0, [0] * length) for slot, length in enumerate(LENGTHS)]
    batch.stage(cache, SegmentArrays.reserving(cache, segments), sum(LENGTHS))
    proposer.write_context(batch.read(sum(LENGTHS)), torch.cat(taps))
    proposer.stage([Text(slot, [7], length) for slot, length in enumerate(LENGTHS)], 4, 3)
    found = []

    def draw(logits, index, forced_tokens):
        found.append(logits[: len(LENGTHS)].float().cpu())
        return torch.full((4,), DRAFT, device="cuda")

    proposer.propose(4, 3, draw)
    wanted = torch.stack([torch.stack([torch.from_numpy(row) for row in rows]) for rows in wanted])
    is_candidate = wanted.isfinite()
    assert (torch.stack(found) - wanted)[is_candidate].norm() < tolerance * wanted[is_candidate].norm()


@pytest.mark.parametrize("kind", KINDS)
def test_on_the_reference(kind):
    with FakeCuda(), torch.inference_mode():
        check_against_worker(kind, CapturedReference(), torch.float32, 1e-5)


@pytest.mark.gpu
@pytest.mark.parametrize("kind", ["windows", "sliding-windows", "gemma"])
def test_on_the_kernels(kernel_gpu, kind):
    from dspark.models.engines.on_cuda.triton_operators import TritonOperators

    with torch.inference_mode():
        check_against_worker(kind, TritonOperators(torch.device("cuda")), torch.bfloat16, 0.05)
