"""dspark's own drafters keep their drafts if they borrow an embedding or LM head that has a Hadamard rotation.

The text would stay the same even if they drafted noise, so these tests compare drafts and acceptance.
"""

from copy import replace

import numpy as np
import pytest
import torch

from dspark import LLM, SamplingParams
from dspark.drafters.blocks.checkpoint_network import load_drafter
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.mtp.stored import head_of, with_shared_matrices
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.files.gguf_source import GgufFile, embedded_gguf
from dspark.random_models.tiny_pair import drafter_config, drafter_weights
from dspark.startup.speculative import shipped_drafter
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark.training.export import write_checkpoint
from tests.benchmarks import perplexity
from tests.dspark.drafters.on_llama_cpp.served import agreement, conversation, letters
from tests.dspark.drafters.packed_serving import served_with_worker
from tests.support.rotated_models import TERNARY_SIZES, write_copy, write_hybrid

pytestmark = pytest.mark.system
QUESTIONS = ("Why is the sky blue?", "Write a Python function that tests for primes.", "Give me three tips for sleep.")


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return write_hybrid(tmp_path_factory.mktemp("original"))


@pytest.fixture(scope="module")
def rotated(original):
    return write_copy(original, original.with_name("rotated.gguf"))


def forget_borrowed_rotation(monkeypatch, matrices):
    """Plant the mistake that a drafter takes these matrices of the target for unrotated ones."""
    read = GgufFile.outside_layers

    def read_wrongly(file, only=None):
        for name, tensor in read(file, only):
            yield name, replace(tensor, rotation=None) if name in matrices else tensor

    monkeypatch.setattr(GgufFile, "outside_layers", read_wrongly)


@pytest.fixture(scope="module")
def original_answers(original):
    with served_with_worker(original, f"mtp:{original}") as server:
        return conversation(server)[1]


@pytest.mark.parametrize("engine", ["packed", "torch"])
def test_an_mtp_head_keeps_its_drafts_also_after_a_prefix_cache_hit(engine, rotated, original_answers):
    with served_with_worker(rotated, f"mtp:{rotated}", drafter_engine=engine) as server:
        _, answers = conversation(server)
    for answer, expected in zip(answers, original_answers, strict=True):
        assert answer.tokens == expected.tokens
        same_rounds, compared_rounds = agreement([answer.rounds], [expected.rounds])
        assert same_rounds >= 0.8 * compared_rounds > 0


@pytest.mark.parametrize(
    "matrices", [["model.embed_tokens.weight"], ["lm_head.weight"], ["model.embed_tokens.weight", "lm_head.weight"]]
)
def test_a_forgotten_rotation_would_change_only_the_drafts(matrices, rotated, original_answers, monkeypatch):
    forget_borrowed_rotation(monkeypatch, matrices)
    with served_with_worker(rotated, f"mtp:{rotated}") as server:
        (answer,) = server.answers(letters(1, 9))
    assert answer.tokens == original_answers[0].tokens
    same_rounds, compared_rounds = agreement([answer.rounds], [original_answers[0].rounds])
    assert same_rounds < 0.3 * compared_rounds


def test_the_memory_plan_counts_the_heads_matrices_in_their_own_format(original, tmp_path):
    path = write_copy(original, tmp_path / "model.gguf", kind="Q4_0")
    outline = open_outline(str(path))
    tensors = with_shared_matrices(head_of(outline), outline)
    float_matrix = tensors.pop("model.join.weight")  # which is quantised to 8 bits when it is loaded
    loaded_bytes = sum(tensor.data.nbytes for tensor in tensors.values()) + float_matrix.data.nbytes / 4
    footprint = mtp.builtin_head_spec(str(path), outline).footprint(ModelEngineOptions(dtype="packed"))
    assert footprint.weight_bytes == pytest.approx(loaded_bytes, rel=0.03)


@pytest.mark.parametrize(("dtype", "tolerance"), [("packed", 0.1), ("fp32", 1e-4)])
def test_a_block_drafter_keeps_its_logits(dtype, tolerance, original, rotated, tmp_path, monkeypatch):
    config = drafter_config(GgufFile(original).config(), draft_vocab_size=288, markov_rank=32)
    write_checkpoint(tmp_path, config, drafter_weights(config), torch.arange(288), "")
    checkpoint = StoredDrafter(tmp_path)
    own_tensors = checkpoint.tensors()
    del own_tensors["lm_head.weight"]
    monkeypatch.setattr(checkpoint, "tensors", lambda: own_tensors)

    def compute_logits(target):
        drafter = load_drafter(checkpoint, open_outline(str(target)), device="cpu", dtype=dtype, max_positions=64)
        ((logits, _),) = drafter.new_contexts(1, 48).blocks([(0, 0, 77)], [4])
        return np.asarray(logits).copy()

    expected = compute_logits(original)
    assert (compute_logits(rotated) - expected).std() < tolerance * expected.std()


@pytest.mark.slow
def test_a_ternary_file_drafts_with_its_head_by_default(tmp_path):
    path = write_copy(write_hybrid(tmp_path, **TERNARY_SIZES), tmp_path / "model-PTQ1_0-mtp.gguf", kind="PTQ1_0")
    with LLM(path, max_context=256, fixed_depth=True, draft_deadline_ms=60_000) as llm:
        (result,) = llm.generate([letters(1, 9)], SamplingParams(temperature=0, max_tokens=48, ignore_eos=True))
    assert result.speculation["from_workers"]["accepted"] >= 3  # noise would give none


def measure_acceptance(target):
    """Return the share of the shipped drafter's drafts that a SmolLM2 accepts."""
    tokenizer = open_target(str(target)).tokenizer()
    prompts = [tokenizer.encode(f"<|im_start|>user\n{text}<|im_end|>\n<|im_start|>assistant\n") for text in QUESTIONS]
    with served_with_worker(target, shipped_drafter(str(target), "--drafter"), "packed") as server:
        totals = [answer.last.stats for answer in server.answers(*prompts, tokens=96)]
    return sum(total.accepted for total in totals) / sum(total.drafted for total in totals)


@pytest.mark.slow
def test_a_real_model_keeps_its_perplexity_and_its_drafters_acceptance(tmp_path, monkeypatch):
    """Run this with `-s` to see the figures."""
    text = tmp_path / "text.txt"
    text.write_text(perplexity.OWN_TEXT.read_text("utf-8")[:4000], "utf-8")
    original = write_copy(embedded_gguf(), tmp_path / "original.gguf", kind="F16", rotated=None)
    rotated = write_copy(embedded_gguf(), tmp_path / "rotated.gguf", kind="F16")
    for quantization, tolerance in (("none", 0.002), ("int8", 0.03)):
        before, after = (
            perplexity.run(str(path), device="cpu", dtype="packed", quantization=quantization, text=text).perplexity
            for path in (original, rotated)
        )
        print(f"perplexity with --quantization {quantization}: {before:.3f}, and rotated {after:.3f}")
        assert after == pytest.approx(before, rel=tolerance)
    before, after = map(measure_acceptance, (original, rotated))
    forget_borrowed_rotation(monkeypatch, ["model.embed_tokens.weight"])
    broken = measure_acceptance(rotated)
    print(f"acceptance rate: {before:.3f}, rotated {after:.3f}, and {broken:.3f} if the drafter ignores the rotation")
    assert broken < 0.9 * before < after
