"""Where a MoE model's experts go, and in which batches it is computed. The library is real, and the GPU is a mock."""

import os
import re

import gguf
import psutil
import pytest

from dspark.app.serving import model_setup, verifier_setup
from dspark.errors import UserError
from dspark.models.engines import register
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import library, messages
from dspark.models.engines.llama_cpp.setup import LlamaLoadSettings
from dspark.models.engines.llama_cpp.target import MAX_BATCH_OUTPUTS
from dspark.random_models import random_gguf
from dspark.random_models.gguf_writer import declare_tensor, new_gguf, stored_bytes
from dspark.startup import admission, memory
from dspark.startup.memory_use import GIB, CacheShape, MemoryAmount, host_usage
from dspark.startup.settings import DecodingOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark.targets.source import open_target
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.dspark.drafters.on_llama_cpp.served import Served, letters
from tests.e2e.served_model import serving

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]
NO_DRAFTS = '{"num_speculative_tokens": 0}'
GRANITE = os.environ.get("DSPARK_TEST_GRANITE_GGUF")


@pytest.fixture(scope="module")
def hollow_moe(tmp_path_factory):
    """Eight layers of Qwen3-30B-A3B, each with about 0.35 GiB of experts."""
    path = tmp_path_factory.mktemp("experts") / "moe.gguf"
    random_gguf.write(
        path, random_gguf.published_sizes_of("qwen3-30b-a3b", 8), "Q4_K_M", lambda line: None, hollow=True
    )
    return path


def resolved(path, **options):
    requested = ModelOptions(str(path), **{"engine": "llama.cpp", "dtype": "packed", "threads": 1} | options)
    return model_setup.resolve(requested, model_setup.describe(requested), NO_DRAFTS)


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("options", "layers", "cpu_experts", "micro_batch", "chunk", "warning"),
    [
        ({}, 9, 6, 2048, 2048, None),
        ({"ubatch_size": 512, "max_num_batched_tokens": 4096}, 9, 5, 512, 4096, None),
        ({"max_num_batched_tokens": 1024}, 9, 5, 1024, 1024, None),
        ({"moe_cache_mib": 700}, 9, 8, 2048, 2048, None),
        ({"n_cpu_moe": 9999}, 9, 9999, 2048, 2048, None),
        ({"n_cpu_moe": 0}, 5, 0, 512, 512, "give a larger --n-cpu-moe"),
        ({"n_gpu_layers": 2}, 2, 0, 2048, 2048, None),
        ({"fit": "off"}, 9, 0, 512, 512, "does not fit"),
    ],
)
def test_the_plan_fills_in_only_what_the_user_leaves_open(
    hollow_moe, monkeypatch, capsys, options, layers, cpu_experts, micro_batch, chunk, warning
):
    monkeypatch.setattr(library, "gpus", lambda: [EngineDevice("CUDA0", "a card", "gpu", 3 * GIB, 3 * GIB, "CUDA")])
    monkeypatch.setattr(memory, "free_memory", lambda device, total: 24 * GIB)
    model = resolved(hollow_moe, kv_cache_dtype="f16", **options)
    setup = LlamaLoadSettings.of(model.pair.engine.options)
    assert (setup.gpu_layers, setup.cpu_experts, setup.micro_batch_tokens) == (layers, cpu_experts, micro_batch)
    assert verifier_setup.engine_settings(model, DecodingOptions()).max_num_batched_tokens == chunk
    said = capsys.readouterr().out
    assert warning in said if warning else "warning" not in said


@pytest.mark.expensive
def test_the_plan_covers_the_buffers_of_a_large_micro_batch(hollow_moe, monkeypatch):
    planned_bytes = []
    reserved_bytes = []
    for tokens in (512, 4096):
        engine = register.choose(open_target(str(hollow_moe)), ModelEngineOptions("llama.cpp", ubatch_size=tokens))
        planned_bytes.append(host_usage(engine.footprint(), CacheShape(1, 32_768, 32_768)).total_bytes)
        model = library.LlamaWeights(hollow_moe, LlamaLoadSettings.of(engine.options), headers_only=True)
        lines = []
        monkeypatch.setattr(messages, "watchers", [lines.append])
        library.LlamaContext(model, 1, 32_768, max_tokens=tokens, max_outputs=MAX_BATCH_OUTPUTS)
        reserved_bytes.append(float(re.search(r"compute buffer size = +([\d.]+) MiB", str(lines))[1]) * 2**20)
    assert 1 <= (planned_bytes[1] - planned_bytes[0]) / (reserved_bytes[1] - reserved_bytes[0]) <= 1.2


def test_a_prompt_reaches_the_library_in_chunks_of_the_given_size(tmp_path, monkeypatch):
    model = resolved(tiny.glm(tmp_path)[0], max_num_batched_tokens=1000, slots=2)
    settings = verifier_setup.spark_settings(model, VerifierOptions(decoding=DecodingOptions()))
    server = Served(verifier_setup.load_spark(model.pair, settings), model.pair)
    passes = []
    run = library.LlamaContext.run

    def count(context, parts):
        passes.append(sum(len(part.tokens) for part in parts))
        run(context, parts)

    monkeypatch.setattr(library.LlamaContext, "run", count)
    server.answers(letters(0, 2100), tokens=1)
    assert passes == [1000, 1000, 100]


def test_a_moe_that_exceeds_the_ram_is_served_from_its_file_on_request(hollow_moe, monkeypatch, capsys):
    monkeypatch.setattr(memory, "free_memory", lambda device, total: 2 * GIB)
    with pytest.raises(UserError, match="--mmap-experts serves it"):
        admission.admit(resolved(hollow_moe, engine="auto").pair.target, MemoryAmount(2 * GIB))
    assert "--mmap-experts serves it" in capsys.readouterr().out

    model = resolved(hollow_moe, engine="auto", mmap_experts=True)
    admission.admit(model.pair.target, MemoryAmount(2 * GIB))
    assert (model.shape.max_context, model.pair.engine.name) == (32_768, "llama.cpp")
    assert "warning" not in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.skipif(not psutil.LINUX, reason="only Linux reports the shared pages")
def test_mapped_experts_take_no_memory_that_the_system_could_not_evict(hollow_moe):
    options = ("--mmap-experts", "-c", "2048", "-np", "2", "--spec-draft-n-max", "0", "-a", "it")
    with serving(*options, "--allow-zero-weights", target=(str(hollow_moe),)) as server:
        assert server.client.completions.create(model="it", prompt="Hello", max_tokens=1).usage.completion_tokens
        used = psutil.Process(server.pid).memory_info()
    assert used.rss - used.shared < hollow_moe.stat().st_size / 4


def test_options_for_experts_are_refused_where_they_cannot_work(hollow_moe):
    with pytest.raises(UserError, match=r"--mmap-experts: .* is not a MoE model"):
        resolved("embedded", mmap_experts=True)
    with pytest.raises(UserError, match=r"--moe-cache-mib: .* no GPU"):
        resolved(hollow_moe, moe_cache_mib=100, n_gpu_layers=0)


GPU_THAT_CANNOT_MAP = EngineDevice("Vulkan0", "an integrated GPU", "igpu", GIB, GIB, "Vulkan")


def write_gemma_with_table(folder, monkeypatch, width):
    """Write a hollow Gemma 4 whose lookup table has `width` numbers for each token and layer."""
    written = []
    monkeypatch.setattr(tiny, "write", lambda *arguments: written.append(arguments))
    tiny.gemma(folder)
    path, architecture, sizes, tensors = next(arguments for arguments in written if arguments[1] == "gemma4")
    shapes = {name: values.shape for name, values in tensors.items()}
    shapes["per_layer_token_embd.weight"] = (tiny.VOCAB, tiny.LAYERS * width)
    shapes["per_layer_model_proj.weight"] = (tiny.LAYERS * width, tiny.HIDDEN)
    shapes["per_layer_proj_norm.weight"] = (width,)
    for layer in range(tiny.LAYERS):
        shapes[f"blk.{layer}.inp_gate.weight"] = (width, tiny.HIDDEN)
        shapes[f"blk.{layer}.proj.weight"] = (tiny.HIDDEN, width)
        shapes[f"blk.{layer}.post_norm.weight"] = (tiny.HIDDEN,)
    sizes = tiny._SIZES | sizes | {"embedding_length_per_layer_input": width}
    kind = gguf.GGMLQuantizationType.F32
    with new_gguf(path, architecture, sizes, tiny.VOCABULARY) as writer:
        for name, shape in shapes.items():
            declare_tensor(writer, name, kind, shape)
    os.truncate(path, (1 << 20) + sum(stored_bytes(kind, shape) for shape in shapes.values()))
    return path


def uncharged_mib(path, *gpus):
    engine = register.choose(open_target(str(path)), ModelEngineOptions("llama.cpp", gpus=gpus))
    return (path.stat().st_size - engine.footprint().weight_bytes) >> 20


def test_a_large_lookup_table_is_charged_only_beside_a_gpu_that_cannot_map_it(tmp_path, monkeypatch):
    path = write_gemma_with_table(tmp_path, monkeypatch, 1 << 20)
    assert uncharged_mib(path) == 4 * tiny.VOCAB * tiny.LAYERS
    assert uncharged_mib(path, GPU_THAT_CANNOT_MAP) == 0


def test_a_lookup_table_on_disk_makes_the_time_of_a_pass_depend_on_its_tokens(tmp_path, monkeypatch):
    source = open_target(str(write_gemma_with_table(tmp_path, monkeypatch, 1 << 20)))
    assert not register.choose(source, ModelEngineOptions("llama.cpp", gpus=())).description.has_constant_pass_time
    assert register.choose(
        source, ModelEngineOptions("llama.cpp", gpus=(GPU_THAT_CANNOT_MAP,))
    ).description.has_constant_pass_time


@pytest.mark.slow
@pytest.mark.parametrize("width", [1 << 16, 1 << 20])
def test_the_library_leaves_on_disk_what_is_not_charged(tmp_path, monkeypatch, width):
    path = write_gemma_with_table(tmp_path, monkeypatch, width)
    lines = []
    monkeypatch.setattr(messages, "watchers", [lines.append])
    library.LlamaWeights(path, LlamaLoadSettings())
    assert uncharged_mib(path) == sum(map(int, re.findall(r"size = (\d+) MiB\) lazy read enabled", str(lines))))


@pytest.mark.slow
@pytest.mark.skipif(not GRANITE, reason="it needs granite-3.1-1b-a400m-instruct in Q8_0")
@pytest.mark.parametrize("moe_cache_mib", [0, 128])
def test_granite_answers_with_offloaded_experts(moe_cache_mib, monkeypatch):
    """Vulkan's software device can be the GPU. `-s` prints the plan, llama.cpp's buffers and the answer."""
    if not library.gpus():
        pytest.skip("it needs a GPU of 2 GiB that llama.cpp can use")
    lines = []
    monkeypatch.setattr(messages, "watchers", [lines.append])
    model = resolved(GRANITE, max_context=2048, slots=2, moe_cache_mib=moe_cache_mib)
    settings = verifier_setup.spark_settings(model, VerifierOptions(decoding=DecodingOptions()))
    spark = verifier_setup.load_spark(model.pair, settings)
    (answer,) = Served(spark, model.pair).answers(spark.tokenizer.encode("The capital of France is"), tokens=3)
    text = spark.tokenizer.decode(answer.tokens)
    print(*(line.strip() for line in lines if re.search("buffer size|MoE cache|n_ubatch", line)), repr(text), sep="\n")
    overridden_layers = set(
        re.findall(r"tensor blk\.(\d+)\.ffn_up_exps\S+ \([^)]*\) buffer type overridden", str(lines))
    )
    assert 0 < len(overridden_layers) == model.gpu_layers.cpu_moe_layers < 24
    assert "offloaded 25/25 layers" in str(lines)
    assert ("MoE cache" in str(lines)) == bool(moe_cache_mib)
    assert "Paris" in text
