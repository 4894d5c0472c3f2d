"""The compact exchange in the packed pass: every family, unequal shares, and what a token's bits may depend on."""

from contextlib import contextmanager
from copy import replace
from types import SimpleNamespace

import numpy as np
import pytest
from gguf import GGMLQuantizationType as Kind

from dspark.errors import GroupBrokenError
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.shares import RankShare, compact_bytes_per_token
from dspark.models.files.stored_tensor import StoredTensor, as_floats, from_floats
from dspark.models.segments import FINAL_NORM, Segment
from dspark.native import step_library
from tests.dspark.models.random_sources import table_of
from tests.dspark.parallel.families import (
    DENSE,
    FAMILIES,
    GEMMA4,
    PROMPT,
    relative_error,
    tensors_of,
)
from tests.dspark.parallel.threads import groups_of, needs_native, on_all, own_library

pytestmark = [pytest.mark.system, needs_native]

each_family = pytest.mark.parametrize("config", FAMILIES.values(), ids=FAMILIES)


class Together:
    """The ranks' shares, used like one target with one KV cache."""

    def __init__(self, models, groups=()):
        self.models = models
        self.groups = groups
        self.caches = {model: model.new_cache(3, 1024) for model in models}

    def forward(self, *segments, **options):
        return on_all(self.models, lambda model: model.forward(self.caches[model], segments, **options))

    def logits(self, *segments):
        return np.concatenate([result.logits for result in self.forward(*segments)], axis=1)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    libraries = [own_library(tmp_path_factory.mktemp("rank") / "library") for _ in range(3)]

    @contextmanager
    def load(config, stored, weights=(1, 1), backend="tcp", second=None):
        """Load all shares. `second` has the arguments in which rank 1 differs."""
        with groups_of(len(weights), backend) as groups:
            models = []
            for group in groups:
                share = RankShare.of(config, group, compact=True, weights=weights)
                options = {"stored": stored, "ngram_table": table_of(config)} | (
                    second if second and group.rank == 1 else {}
                )
                with libraries[group.rank]:
                    models.append(PackedTarget(config, share=share, threads=1, kv_bytes=4, **options))
            yield Together(models, groups)

    return load


def alone(config, stored, **options):
    return Together([PackedTarget(config, stored, threads=1, kv_bytes=4, ngram_table=table_of(config), **options)])


@pytest.mark.expensive_except("*qwen2*")
@each_family
@pytest.mark.parametrize(("weights", "backend"), [((1, 1), "tcp"), ((5, 2), "tcp"), ((1, 1, 1), "shm")])
def test_logits_and_taps_are_close_to_those_of_one_rank(shared, config, weights, backend):
    def outputs_of(model):
        results = model.forward(Segment(1, 0, PROMPT), tap_layers=[0, FINAL_NORM])
        taps = (results[0].taps.astype(np.uint32) << 16).view(np.float32)
        return np.concatenate([result.logits for result in results], axis=1), taps

    stored = tensors_of(config)
    with shared(config, stored, weights, backend) as ranks:
        logits, taps = outputs_of(ranks)
    expected_logits, expected_taps = outputs_of(alone(config, stored))
    assert relative_error(logits, expected_logits) < 1e-3
    assert relative_error(taps, expected_taps) < 5e-3


@each_family
def test_greedy_text_and_its_logits_are_the_same_with_drafts_in_a_batch_and_on_more_threads(shared, config):
    with shared(config, tensors_of(config, "int8"), (3, 2)) as ranks:
        text = list(PROMPT)
        logits = list(ranks.logits(Segment(0, 0, text)))
        for _ in range(10):
            text.append(int(logits[-1].argmax()))
            logits += list(ranks.logits(Segment(0, len(text) - 1, text[-1:])))
        ranks.models[1].use_threads(3)
        start = 0
        for accepted in (31, 70, 1, 4, 2, 3):
            end = start + accepted
            with_wrong_drafts = Segment(1, start, [*text[start:end], 5, 6])
            found = ranks.logits(Segment(2, 0, [7, 8, 9]), with_wrong_drafts)[3:-2]
            assert np.array_equal(found, logits[start:end])
            start = end


def test_a_prompt_that_wraps_around_the_ring_buffers(shared):
    stored = tensors_of(GEMMA4)
    prompt = Segment(0, 0, PROMPT * 6)
    with shared(GEMMA4, stored) as ranks:
        assert ranks.models[0].description.window
        assert relative_error(ranks.logits(prompt)[-50:], alone(GEMMA4, stored).logits(prompt)[-50:]) < 1e-3


def test_rounding_errors_of_8_bits_do_not_add_up_over_the_layers(shared):
    """Only the LM head is quantised, and the layers add constants, so the exchange is the stream's only error."""
    config = replace(DENSE, layers=32, heads=2, kv_heads=2, output_bias=True)
    stored = tensors_of(config)
    for name, tensor in stored.items():
        if name.endswith(("o_proj.weight", "down_proj.weight")):
            stored[name] = from_floats(np.zeros(tensor.shape, np.float32))
    stored["lm_head.weight"] = replace(stored["lm_head.weight"], packed_kind=Kind.Q8_0)
    token = Segment(0, 0, [1])
    with shared(config, stored) as ranks:
        hidden = ranks.forward(token)[0].hidden
    assert relative_error(hidden, alone(config, stored).forward(token)[0].hidden) < 5e-4


@each_family
def test_a_layer_makes_two_exchanges_of_the_stated_size(shared, config):
    with shared(config, tensors_of(config, "int8")) as ranks:
        traffic = ranks.groups[0].traffic
        before = replace(traffic)
        ranks.forward(Segment(0, 0, [1, 2, 3]))
    embedding_bytes = config.hidden_size // 32 * 66
    digests = 1 if config.experts else 0
    check_bytes = 8 * digests
    assert traffic.exchanges - before.exchanges == 1 + 2 * config.layers + digests
    assert (
        traffic.sent_bytes - before.sent_bytes == 3 * (embedding_bytes + compact_bytes_per_token(config)) + check_bytes
    )


def with_tied_scores(stored, seed):
    """Make the experts' scores differ by their rounding alone."""
    rng = np.random.default_rng(seed)
    routers = {}
    for name, tensor in stored.items():
        if ".router." in name:
            noise = 1 + 2e-7 * rng.standard_normal(tensor.shape, np.float32)
            routers[name] = from_floats(as_floats(tensor)[:1] * noise)
    return stored | routers


@pytest.mark.expensive_except("granite-moe-*")
@pytest.mark.parametrize("instructions", step_library.usable_instructions()[:-1])
@pytest.mark.parametrize("family", [name for name, config in FAMILIES.items() if config.experts])
def test_ranks_with_different_instruction_sets_choose_the_same_experts(shared, family, instructions):
    stored = with_tied_scores(tensors_of(FAMILIES[family], "int8"), seed=0)
    with shared(FAMILIES[family], stored, second={"instructions": instructions}) as ranks:
        first, second = ranks.forward(Segment(0, 0, PROMPT), tap_layers=[0, 1])
    assert np.array_equal(first.taps, second.taps)


def test_ranks_that_choose_different_experts_end_the_group(shared):
    config = FAMILIES["granite-moe"]
    first, second = (with_tied_scores(tensors_of(config), seed) for seed in range(2))
    with shared(config, first, second={"stored": second}) as ranks, pytest.raises(GroupBrokenError, match="of experts"):
        ranks.forward(Segment(0, 0, PROMPT))


def test_a_token_that_is_not_finite_is_reported_and_spoils_no_other(shared):
    stored = tensors_of(DENSE, "int8")
    embedding = as_floats(stored["model.embed_tokens.weight"])
    embedding[5, 0] = np.inf
    with shared(DENSE, stored | {"model.embed_tokens.weight": from_floats(embedding)}) as ranks:
        broken = ranks.logits(Segment(1, 0, [5]), Segment(0, 0, [6, 7]))
        assert np.isnan(broken[0]).all()
        assert np.array_equal(broken[1:], ranks.logits(Segment(0, 0, [6, 7])))


def test_a_lost_rank_ends_a_prefill(shared):
    with shared(DENSE, tensors_of(DENSE)) as ranks:
        ranks.groups[1].close()
        with pytest.raises(GroupBrokenError, match=r"rank 1 on \S+ was stopped"):
            Together(ranks.models[:1]).forward(Segment(0, 0, PROMPT))


@pytest.mark.parametrize(("width", "columns", "kind"), [(768, [256, 512], Kind.Q4_K), (256, [128, 128], Kind.F32)])
def test_cuts_keep_the_blocks_of_a_k_quant_unless_there_are_too_few(shared, width, columns, kind):
    config = replace(DENSE, intermediate_size=width)
    blocks = np.random.default_rng(0).integers(256, size=(96, width // 256, 144), dtype=np.uint8)
    blocks[..., :4] = np.float16([1e-4, 7e-4]).view(np.uint8)
    name = "model.layers.0.mlp.down_proj.weight"
    stored = tensors_of(config) | {name: StoredTensor(Kind.Q4_K, blocks.reshape(96, -1), (96, width))}
    shares = [RankShare.of(config, SimpleNamespace(rank=rank, size=2), compact=True) for rank in range(2)]
    parts = [share.aligned_to(stored).packed(stored)[name] for share in shares]
    assert [(part.shape[1], part.kind) for part in parts] == [(count, kind) for count in columns]
    assert np.array_equal(np.hstack([as_floats(part) for part in parts]), as_floats(stored[name]))
    prompt = Segment(0, 0, PROMPT)
    with shared(config, stored) as ranks:
        assert relative_error(ranks.logits(prompt), alone(config, stored).logits(prompt)) < 0.06
