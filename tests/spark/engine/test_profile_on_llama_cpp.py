"""The planner's profile takes the same path through llama.cpp as real rounds do."""

from unittest.mock import Mock

import pytest

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import engine
from dspark.targets.source import open_target
from dspark_spark.engine.pacing.pass_times import MAX_PROFILED_TOKENS, make_forward_timer
from tests.support.tiny_gguf import write_gguf

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]


def test_sizes_beyond_the_snapshots_take_one_pass_and_no_copy_of_the_state(tmp_path, monkeypatch):
    monkeypatch.setattr(engine, "_count_snapshots", lambda *_, **__: 4)
    source = open_target(write_gguf(tmp_path / "model.gguf", "lfm2"))
    model = register.choose(source, ModelEngineOptions(threads=1, n_gpu_layers=0)).load(None)
    assert model.description.verifies_separately
    cache = model.new_cache(1, MAX_PROFILED_TOKENS)
    model.new_cache = lambda *_: cache
    cache.context.run = Mock(wraps=cache.context.run)
    cache.context.save = Mock(wraps=cache.context.save)
    time_pass = make_forward_timer(model, [1, 2, 3])
    for size in range(1, MAX_PROFILED_TOKENS + 1):
        time_pass(size)
    assert cache.context.run.call_count == MAX_PROFILED_TOKENS
    assert not cache.context.save.called
