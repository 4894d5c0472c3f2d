"""A draft model that keeps only windows drafts what it would otherwise, and computes little more."""

import random
from contextlib import contextmanager

import numpy as np
import pytest

from dspark.drafters import draft_model
from dspark.drafters.kind import LoadSettings
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.small_model.sharded import ShardedModel
from dspark.models.config import DecoderConfig
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.shares import RankShare
from dspark.models.segments import Segment
from dspark.random_models.tiny_pair import write_target
from dspark.targets.source import open_target
from tests.dspark.models.random_sources import source_of
from tests.dspark.parallel.threads import leading, needs_native, own_library

pytestmark = needs_native
END, ROOM = 0, 1500
CONFIG = DecoderConfig(64, 64, 2, 2, 2, 32, 64, 1e-5, 2048, False, windows=(40, 0))
TEXT = random.Random(1).choices(range(1, 64), k=1400)
TEXT[700] = END


def packed(share=None):
    return PackedTarget(CONFIG, dict(source_of(CONFIG).stored()), threads=1, share=share)


@contextmanager
def on_ranks(size, folder):
    libraries = [own_library(folder / str(rank)).kwargs["return_value"] for rank in range(size)]

    def sharded(group):
        model = packed(RankShare.of(CONFIG, group))
        model._network.panels.native = libraries[group.rank]
        return ShardedModel(group, model, CONFIG.vocab_size)

    with leading(size, lambda group: sharded(group).follow()) as group:
        yield sharded(group)


@pytest.fixture(params=[1, pytest.param(2, marks=pytest.mark.system)])
def model(request, tmp_path):
    if request.param == 1:
        yield packed()
    else:
        with on_ranks(request.param, tmp_path) as sharded:
            yield sharded


def test_a_text_starts_from_any_prefix_in_a_ring_or_else_from_a_saved_window(model):
    reference = packed()
    own, wanted = reference.description, reference.forward(reference.new_cache(1, ROOM), [Segment(0, 0, TEXT)]).logits
    contexts = ModelContexts(model, 3, ROOM, rollback=own.rollback, window=own.window, eos_ids=[END])

    def start(slot, length):
        """How many of its tokens are cached."""
        contexts.open(slot, None)
        contexts.text(slot).extend(TEXT[: length - 1])
        cached = length - 1 - contexts.backlog(slot)
        contexts.logits([(slot, [TEXT[length - 1], *[5] * 33])])  # two rounds that are taken back
        assert np.array_equal(contexts.logits([(slot, [TEXT[length - 1]])]).logits[0], wanted[length - 1])
        return cached

    assert start(0, 500) == 0
    assert start(1, 124) == 123
    assert start(0, 1400) == 500
    assert start(2, 800) == 701


def test_it_works_ahead(tmp_path):
    sizes = {"head_dim": 32, "sliding_window": 9, "max_position_embeddings": 1024}
    folder = write_target(tmp_path, architecture="MistralForCausalLM", **sizes)
    drafters = [
        draft_model.load(folder, open_target(str(folder)), LoadSettings("cpu", "packed", 1, n, 1)) for n in (99, 900)
    ]
    assert [(one.works_ahead, one._contexts._window) for one in drafters] == [(True, 0), (True, 9)]
