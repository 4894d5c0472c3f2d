"""A head whose highest logits are selected on the device drafts as it does with all logits.

llama.cpp's CPU backend has the same operator, so these tests force the selection on there. With DSPARK_TEST_GPU_LAYERS
and a build for a GPU, they force nothing.
"""

import os
from copy import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from gguf import TokenType

from dspark.drafters.kind import DraftPolicy
from dspark.drafters.on_llama_cpp import top_k
from dspark.models.engines.device import RPC
from dspark.models.engines.llama_cpp.library import CANDIDATE
from dspark.models.engines.llama_cpp.library.binding import load_api
from dspark.sampling.dyadic import sparse_row
from dspark_proto import Lane
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.dspark.drafters.on_llama_cpp.served import letters, served

GPU_LAYERS = int(os.environ.get("DSPARK_TEST_GPU_LAYERS", "0"))
GREEDY = DraftPolicy(0.0, 1, Lane.RATIO)
SAMPLED = {"temperature": 1.0, "seed": 1, "lane": "ratio"}
pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp", "unprobed")]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """Write the tiny pairs with further tokens, which are never likely, so that their rows of logits are aligned."""
    padding = -tiny.VOCAB % top_k.ROW_ALIGNMENT
    vocabulary = replace(
        tiny.VOCABULARY,
        tokens=[*tiny.VOCABULARY.tokens, *(f"<padding {index}>" for index in range(padding))],
        token_types=[*tiny.VOCABULARY.token_types, *[TokenType.UNUSED] * padding],
    )
    write = tiny.write

    def write_padded(path, architecture, sizes, tensors):
        for name, values in tensors.items():
            if len(values) == tiny.VOCAB:  # the noise breaks the ties between the tokens that are no letters
                padded = np.pad(values, ((0, padding), (0, 0)))
                tensors[name] = padded + np.random.default_rng(1).normal(0, 0.002, padded.shape)
        return write(path, architecture, sizes, tensors)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny, "VOCABULARY", vocabulary)
        patch.setattr(tiny, "write", write_padded)
        return {name: tiny.PAIRS[name](tmp_path_factory.mktemp(name)) for name in ("glm", "step", "gemma")}.get


def draft(target, config=None, *, selects=True, **sampling):
    """Answer two requests at once. Return their drafts, and every prediction of the head."""
    outputs = []
    make_draft_output = top_k.make_draft_output

    def record(row, *arguments):
        outputs.append(make_draft_output(row.copy(), *arguments))
        return outputs[-1]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(top_k, "make_draft_output", record)
        if not (selects and GPU_LAYERS):
            patch.setattr(top_k, "should_select", lambda _: selects)
        with served(target, config, n_gpu_layers=GPU_LAYERS, n_gpu_layers_draft=GPU_LAYERS) as server:
            answers = server.answers(letters(1, 9), letters(2, 20), tokens=12, **sampling)
    # The verifier repeats each draw from the distribution that was sent, and verifies no draft that differs.
    assert all(answer.last.stats.verified and answer.last.stats.target_only_steps <= 2 for answer in answers)
    return [answer.rounds for answer in answers], outputs


@pytest.mark.expensive_except("glm-*")
@pytest.mark.parametrize(("name", "sampling"), [("glm", {}), ("step", SAMPLED), ("gemma", SAMPLED)])
def test_the_device_selects_the_highest_logits_and_the_drafts_stay(files, name, sampling):
    drafts, outputs = draft(files(name)[0], **sampling)
    expected_drafts, whole_outputs = draft(files(name)[0], selects=False, **sampling)
    assert drafts == expected_drafts
    for selected, whole in zip(outputs, whole_outputs, strict=True):
        np.testing.assert_allclose(np.sort(selected.logits), np.sort(whole.logits)[-top_k.TOP_K :], atol=1e-4)
        np.testing.assert_allclose(selected.logits, whole.logits[selected.ids], atol=1e-4)
        assert selected.confidence_logit == pytest.approx(whole.confidence_logit, abs=0.05)


def test_dense_distributions_get_all_logits(files):
    _, outputs = draft(files("glm")[0], {"draft_support": "dense"}, **SAMPLED)
    assert all(output.ids is None for output in outputs)


def test_a_backend_that_cannot_select_gives_all_logits(files, monkeypatch):
    api = load_api()
    monkeypatch.setattr(api, "llama_sampler_init_top_k", lambda _: api.llama_sampler_init_mirostat_v2(0, 5.0, 0.1))
    drafts, outputs = draft(files("glm")[0])  # no backend has that sampler
    assert all(output.ids is None for output in outputs)
    assert drafts == draft(files("glm")[0], selects=False)[0]


@pytest.mark.parametrize(
    ("backends", "vocab_size", "selects"),
    [((), 248_320, False), (("CUDA",), 248_320, True), ((RPC, "CUDA"), 248_320, False), (("Vulkan",), 49_155, False)],
)
def test_only_local_gpus_select_and_only_from_aligned_rows(backends, vocab_size, selects):
    gpus = [SimpleNamespace(backend=backend) for backend in backends]
    assert top_k.should_select(SimpleNamespace(gpus=gpus, on_gpu=bool(gpus), vocab_size=vocab_size)) == selects


def selected_and_whole(logits):
    """Return the predictions from the highest of these logits, and from all of them."""
    candidates = np.array([(token, logits[token]) for token in logits.argsort()[-top_k.TOP_K :]], CANDIDATE)
    return [top_k.make_draft_output(row, GREEDY, np.empty_like(logits)) for row in (candidates, logits)]


def test_a_long_tail_changes_neither_the_distribution_nor_the_confidence():
    ranks = 1 + np.random.default_rng(0).permutation(248_320)
    logits = np.float32(-1.5 * np.log(ranks))
    selected, whole = selected_and_whole(logits)
    assert selected.confidence_logit == pytest.approx(whole.confidence_logit, abs=0.01)
    row = sparse_row(selected.logits, selected.ids, 1.0, top_k.TOP_K)
    expected = sparse_row(logits, None, 1.0, top_k.TOP_K)
    assert (row.ids.tolist(), row.counts.tolist()) == (expected.ids.tolist(), expected.counts.tolist())


@pytest.mark.slow
def test_the_confidences_of_a_real_model_stay_calibrated():
    """`TAIL_TOKENS` was chosen with another model and other texts. `-s` prints the errors."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    name = "HuggingFaceTB/SmolLM2-360M-Instruct"
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    tokens = AutoTokenizer.from_pretrained(name)(Path(os.__file__).read_text()[:4000]).input_ids[:400]
    with torch.no_grad():
        logits = model(torch.tensor([tokens])).logits[0].numpy()
    confidence_logits = np.array([[output.confidence_logit for output in selected_and_whole(row)] for row in logits])
    selected, whole = 1 / (1 + np.exp(-confidence_logits.T))
    errors = np.abs(selected - whole)
    print(f"\nconfidences differ by {errors.mean():.4f} on average, and by at most {errors.max():.4f}")
    assert errors.mean() < 0.005
    assert errors.max() < 0.05
