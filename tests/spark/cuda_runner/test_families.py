"""Experts, recurrent layers, Gemma 4, quantised weights and MTP heads on the CUDA runner, on the mock."""

from itertools import pairwise

import pytest
import torch
from safetensors.torch import load_file

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.on_cuda import trial
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_torch import linear
from dspark.models.engines.on_torch.kept_formats import MatrixFormat
from dspark.random_models.tiny_pair import write_target, write_target_with_mtp_head
from dspark.startup.speculative import PromptLookupSettings
from dspark.targets.source import open_target
from tests.dspark.drafters.mtp.heads import parts_of
from tests.dspark.models.family_cases import CASES, random_model
from tests.dspark.models.quantized_checkpoints import MODELOPT, quantize, write_moe_qwen
from tests.lab.fake_cuda import FakeCuda
from tests.spark.cuda_runner.rigs import ask_all, check_round_costs, cuda_rig
from tests.support.rig import build_rig

pytestmark = pytest.mark.system

REQUESTS = [{}, {"temperature": 0.3, "lane": "match"}, {"speculate": False}]


@pytest.fixture
def gpu():
    with FakeCuda() as device:
        yield device


@pytest.fixture(scope="module")
def hybrid(tmp_path_factory):
    return write_moe_qwen(tmp_path_factory.mktemp("hybrid") / "target", max_position_embeddings=1024)


def continue_greedily(reference, prompt, count):
    ids = list(prompt)
    for _ in range(count):
        ids.append(int(reference(torch.tensor([ids])).logits[0, -1].argmax()))
    return ids[len(prompt) :]


@pytest.mark.expensive_except("gpt-oss", "gemma4-small")
@pytest.mark.parametrize(
    "name", [name for name in CASES if name.startswith(("gemma4", "gpt-oss")) or "experts" in name]
)
def test_a_family_says_what_transformers_says_and_stays_on_the_device(name, tmp_path):
    reference = random_model(CASES[name])
    reference.save_pretrained(write_target(tmp_path / "target"))
    prompt = [3, 4, 5, 6, 7, 3, 4, 5, 6, 7, 3, 4]
    wanted = continue_greedily(reference, prompt, 8)
    with FakeCuda() as gpu:
        rig = cuda_rig(tmp_path / "target", lookup=PromptLookupSettings(depth=4, min_match_tokens=1))
        assert rig.answer(prompt, max_tokens=8).ids == wanted
        check_round_costs(gpu, rig, requests=2, temperature=1.0)


def test_a_hybrids_mtp_head_drafts_in_the_round_as_its_worker_does(hybrid, gpu):
    wanted = ask_all(build_rig(parts_of(hybrid), deadline_ms=600_000), REQUESTS, 30)
    found = ask_all(cuda_rig(hybrid, f"mtp:{hybrid}"), REQUESTS, 30)
    assert [reader.ids for reader in found] == [reader.ids for reader in wanted]
    found_stats, wanted_stats = found[0].last.stats, wanted[0].last.stats
    assert found_stats.accepted >= wanted_stats.accepted > 5


@pytest.mark.expensive_except("16-1.0")
@pytest.mark.parametrize("temperature", [0.0, 1.0])
@pytest.mark.parametrize("requests", [1, 16])
def test_a_hybrids_round_stays_on_the_device(hybrid, gpu, requests, temperature):
    check_round_costs(gpu, cuda_rig(hybrid, f"mtp:{hybrid}", slots=16), requests, temperature)


def test_a_hybrids_turns_hit_the_cache_and_outlast_preemption(hybrid, gpu):
    sizes = {"max_context": 1024, "max_num_batched_tokens": 256, "slots": 2}
    alone = cuda_rig(hybrid, **sizes, enable_prefix_caching=False)
    rig = cuda_rig(hybrid, f"mtp:{hybrid}", **sizes, prefix_cache_gib=0.05)
    texts = [[(n * step) % 250 for n in range(150)] for step in (1, 3, 7)]
    for turn in range(2):
        readers = [rig.ask(text, max_tokens=12) for text in texts]
        rig.turns(4)
        rig.engine.core.scheduler.suspend(rig.engine.core.scheduler.sequences()[0])
        rig.finish(*readers)
        assert [reader.ids for reader in readers] == [alone.answer(text, max_tokens=12).ids for text in texts]
        assert all(reader.last.cached_tokens >= 128 * turn for reader in readers)
        texts = [[*text, *reader.ids, 9, 8] for text, reader in zip(texts, readers, strict=True)]


def test_lack_of_vram_costs_a_hybrids_other_requests_no_token(hybrid, gpu, monkeypatch):
    rig = cuda_rig(hybrid, f"mtp:{hybrid}")
    wanted = rig.answer([1, 2, 3], max_tokens=20, cache_salt="alone").ids
    run = PagedDecoder.run

    def fail_after_a_large_pass(decoder, cache, tokens, *others):
        result = run(decoder, cache, tokens, *others)
        if len(tokens.ids) > 32:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return result

    monkeypatch.setattr(PagedDecoder, "run", fail_after_a_large_pass)
    small = rig.ask([1, 2, 3], max_tokens=20)
    rig.turns(2)
    large = rig.ask(range(100, 150))
    rig.finish(small, large)
    assert small.ids == wanted
    assert "ran out of memory" in large.last.error


@pytest.mark.expensive_except("fp8-blocks", "nvfp4")
@pytest.mark.parametrize("kind", ["fp8", "fp8-rows", "fp8-blocks", "nvfp4"])
def test_quantised_weights_stay_as_small_as_their_files(kind, tmp_path):
    sizes = {"hidden_size": 256, "moe_intermediate_size": 128, "shared_expert_intermediate_size": 128}
    original = write_target_with_mtp_head(tmp_path / "bf16", experts=True, **sizes)
    formats = {
        r"^mtp\.": None,
        r"experts\.\d|shared_expert\.|^lm_head|[qk]_proj": kind,
        r"v_proj|_qkv|_z|out_proj": "fp8",
    }
    quantised, expanded = quantize(original, tmp_path / kind, formats, MODELOPT)
    source = open_target(str(quantised))
    tensors = load_file(quantised / "model.safetensors")
    file_bytes = sum(tensor.nbytes for name, tensor in tensors.items() if not name.startswith("mtp."))
    with FakeCuda() as gpu:
        engine = register.choose(source, ModelEngineOptions(device="cuda", dtype="bf16", threads=1, role="verifier"))
        allocated = []
        gpu.hooks.append(lambda call: allocated.append(gpu.memory))
        target = engine.load(16)
        assert sum(max(earlier - later, 0) for earlier, later in pairwise(allocated)) < 0.01 * file_bytes
        assert target.description.is_paged
        assert 0.95 * gpu.memory <= engine.weight_bytes() <= gpu.peak <= 1.1 * file_bytes
        found, wanted = (
            cuda_rig(folder).answer([1, 2, 3], logprobs=1, max_tokens=4) for folder in (quantised, expanded)
        )
    assert found.ids == wanted.ids


def test_fp8_with_rows_of_odd_length_is_expanded(tmp_path, gpu):
    original = write_target(tmp_path / "floats", intermediate_size=35)
    folders = quantize(original, tmp_path / "fp8", {r"mlp\.\w+_proj": "fp8-rows"})
    found, wanted = (cuda_rig(folder) for folder in folders)
    weights = found.engine.core.model.decoder.network.placed_weights
    coded_names = [name for name, weight in weights.items() if getattr(weight, "format", None) is MatrixFormat.FP8]
    assert coded_names
    assert not [name for name in coded_names if "down_proj" in name]
    assert found.answer([1, 2, 3], max_tokens=4).ids == wanted.answer([1, 2, 3], max_tokens=4).ids


def test_the_reference_decodes_a_large_matrix_in_pieces(gpu, monkeypatch):
    monkeypatch.setattr(linear, "_MAX_DECODED_WEIGHTS", 100 * 256)
    matrix = trial.make_random_matrix(4096, 256, MatrixFormat.NVFP4, torch.device("cuda"))
    x = torch.ones(1, 256, device="cuda")
    gpu.reset()
    found = linear.Linear(matrix)(x)
    assert gpu.peak - gpu.memory < matrix.codes.nbytes
    assert torch.allclose(found, x @ matrix.decode(torch.float32).T, atol=1e-4)
