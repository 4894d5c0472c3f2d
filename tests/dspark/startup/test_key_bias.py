"""The planner never quantises llama.cpp's KV cache for a model with key biases, and warns if the user does."""

import numpy as np
import pytest

from dspark.models.engines.engine import ModelEngineOptions
from dspark.startup import steps
from dspark.startup.memory_use import MemoryAmount
from dspark.startup.settings import ModelOptions
from dspark.startup.speculative import SpeculativeConfig
from dspark.targets.source import locate
from tests.dspark.drafters.on_llama_cpp import tiny


def write_model(folder, has_key_bias):
    tensors = {"token_embd.weight": tiny.EMBEDDING, "output_norm.weight": np.ones(tiny.HIDDEN)}
    tensors |= tiny.Weights(0).layer(0, "ffn_norm")
    if has_key_bias:
        tensors |= {f"blk.0.attn_{part}.bias": np.ones(len(tensors[f"blk.0.attn_{part}.weight"])) for part in "qkv"}
    architecture = "qwen2" if has_key_bias else "llama"
    return tiny.write(folder / "model.gguf", architecture, {"block_count": 1, "context_length": 32_768}, tensors)


def plan_for_many_sizes(path, **options):
    """Return all that start-up says on machines with 2 to 128 MiB of free memory."""
    lines = []
    target = steps.describe(locate(str(path)), ModelEngineOptions(**options))
    pair = steps.choose(target, SpeculativeConfig(num_speculative_tokens=0), lines.append)
    request = ModelOptions(kv_cache_dtype=options.get("kv_cache_dtype", "auto"))
    for free_bytes in np.geomspace(2 << 20, 128 << 20, 30):
        steps.fit(
            pair,
            request,
            lines.append,
            worker_options=ModelEngineOptions(),
            worker_count=0,
            free=MemoryAmount(free_bytes),
        )
    return "\n".join(lines)


@pytest.mark.parametrize("has_key_bias", [False, True])
@pytest.mark.parametrize("engine", ["packed", pytest.param("llama.cpp", marks=pytest.mark.slow)])
def test_eight_bits_are_avoided_only_for_key_biases_on_llama_cpp(engine, has_key_bias, tmp_path, request):
    if engine == "llama.cpp":
        request.getfixturevalue("with_llama_cpp")
    path = write_model(tmp_path, has_key_bias)
    is_harmful = has_key_bias and engine == "llama.cpp"
    assert ("8 bits to save memory, at some cost in quality" in plan_for_many_sizes(path, engine=engine)) != is_harmful
    said = plan_for_many_sizes(path, engine=engine, kv_cache_dtype="int8")
    assert ("warning: --kv-cache-dtype int8 can make" in said) == is_harmful
