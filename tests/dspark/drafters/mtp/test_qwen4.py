"""Qwen4's MTP head, whose taps are four residual streams: its logits, its files, and drafts behind the wire."""

import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.app.doctor.drafted_rounds import GREEDY
from dspark.drafters.kind import DraftChain, LoadSettings
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.on_llama_cpp import kind as on_llama_cpp
from dspark.models.config import ModelConfigError
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.conftest import TinyPair
from tests.dspark.drafters.blocks.outside_drafters import SECOND, DFlash
from tests.dspark.drafters.mtp import qwen4_head
from tests.dspark.drafters.mtp.heads import Named, load, parts_of
from tests.dspark.models.tiny_qwen4 import TOKENS
from tests.e2e.roles import await_workers, drafted, role, verifier
from tests.lab.fake_cuda import FakeCuda
from tests.support.indexer_models import write_indexer_model
from tests.support.rig import build_rig, plain_settings

# The streams have different sizes, so that one norm over all of them would give other logits.
STREAM_SIZES = torch.tensor([0.3, 1.0, 3.0, 9.0]).repeat_interleave(64)
TAPS = (STREAM_SIZES * torch.randn(150, 256, generator=torch.Generator().manual_seed(3))).to(torch.bfloat16)
TAP_BITS = TAPS.view(torch.int16).numpy().view(np.uint16)
REJECTED_DRAFTS = [7, 8, 9, 10]
ROUND_STARTS = (5, 60, 61, 62, 63, 68)
"""The context's lengths. From 35 on attention drops blocks, and drafts are rejected at every place in a block."""
CLOSE = 1e-3


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    directory = tmp_path_factory.mktemp("qwen4")
    return directory, expected_logits(qwen4_head.write(directory))


@pytest.fixture(scope="module")
def often_right(tmp_path_factory):
    return qwen4_head.write_often_right(tmp_path_factory.mktemp("often_right"))


def expected_logits(head):
    def of_round(end):
        taps = TAPS[:end, : head.config.hc_count * 64].float()
        return qwen4_head.chain_logits(head, taps, TOKENS[:end], [TOKENS[end], *REJECTED_DRAFTS])

    return np.array([of_round(end) for end in ROUND_STARTS])


def drafted_logits(drafter, slot=0, starts=ROUND_STARTS, taps=TAP_BITS, text=TOKENS):
    """Return the logits of a round at each of `starts`, whose drafts the text never follows."""
    drafter.open(slot, "scope")
    rounds = []
    for start, end in zip((0, *starts), starts, strict=False):
        drafter.add_taps(slot, start, taps[start:end])
        drafter.add_tokens(slot, start, text[start:end])
        chain = DraftChain(slot, 9, GREEDY, [text[end]])
        drafter.begin([chain])
        rounds.append([])
        for draft in (*REJECTED_DRAFTS, 0):
            (output,) = drafter.next_logits([chain])
            rounds[-1].append(output.logits.copy())
            chain.tokens = [*chain.tokens, draft]
    return np.array(rounds)


@pytest.mark.parametrize("engine", ["auto", "torch"])
def test_logits_are_those_of_transformers(checkpoint, engine):
    directory, expected = checkpoint
    drafter = load(directory, engine=engine)
    assert type(drafter._adapter._network).__name__ == ("PackedMtp" if engine == "auto" else "TorchMtp")
    assert np.abs(drafted_logits(drafter) - expected).max() < CLOSE
    # Another slot copies the first one's entries, up to the middle of a block.
    assert np.abs(drafted_logits(drafter, slot=1, starts=ROUND_STARTS[3:]) - expected[3:]).max() < CLOSE


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["auto", "torch"])
@pytest.mark.parametrize("variant", ["dense", "flash-next"])
def test_the_other_variants(variant, engine, tmp_path):
    head = qwen4_head.write(tmp_path, variant)
    logits = drafted_logits(load(tmp_path, engine=engine), taps=TAP_BITS[:, : head.config.hc_count * 64])
    assert np.abs(logits - expected_logits(head)).max() < CLOSE


@pytest.mark.slow
def test_on_a_gpu(checkpoint):
    directory, expected = checkpoint
    with FakeCuda():
        assert np.abs(drafted_logits(load(directory, device="cuda")) - expected).max() < CLOSE


def test_eight_bits_are_near(checkpoint):
    directory, expected = checkpoint
    assert CLOSE < np.median(np.abs(drafted_logits(load(directory, dtype="packed")) - expected)) < 0.2


def test_swapped_halves_of_the_join_would_show(checkpoint, tmp_path):
    directory, expected = checkpoint
    weights = load_file(shutil.copytree(directory, tmp_path / "wrong") / "model.safetensors")
    embedding, hidden = "mtp.fc_embedding.weight", "mtp.fc_hidden.weight"
    weights[embedding], weights[hidden] = weights[hidden], weights[embedding]
    save_file(weights, tmp_path / "wrong/model.safetensors")
    assert np.abs(drafted_logits(load(tmp_path / "wrong")) - expected).max() > 1


def test_from_a_gguf_the_logits_are_those_of_llama_cpp(with_llama_cpp, tmp_path):
    file = qwen4_head.write_gguf(tmp_path)
    loading = LoadSettings("cpu", "fp32", 1, 128, 1, stop_below=0.0)
    theirs = on_llama_cpp.load(Path(mtp.head_location(str(file))), open_outline(str(file)), loading)
    # llama.cpp's head has one more position at the start: the first token, with a hidden state of zeros.
    taps = np.concatenate([np.zeros_like(TAP_BITS[:1]), TAP_BITS])
    ours = drafted_logits(load(file), 0, [start + 1 for start in ROUND_STARTS], taps, [TOKENS[0], *TOKENS])
    errors = np.abs(ours - drafted_logits(theirs)).max(-1)
    assert np.median(errors) < CLOSE  # its KV cache has 16 bits, which may change a choice of blocks


def test_a_variant_that_only_llama_cpp_reads_keeps_its_head(with_llama_cpp, tmp_path):
    """This file has biases in its attention."""
    assert on_llama_cpp.claims(mtp.head_location(str(write_indexer_model(tmp_path, "qwen4exp"))))


def test_a_head_with_streams_fits_no_target_without_them(checkpoint, dense):
    directory, _ = checkpoint
    for head, target, widths in (
        (directory, dense, "256, and the target 64"),
        (dense, directory, "64, and the target 256"),
    ):
        with pytest.raises(ModelConfigError, match=f"residual streams of the total width {widths}"):
            mtp.read(mtp.head_location(str(head)), open_target(str(target)).config)


@pytest.mark.slow
def test_on_torch_drafts_are_accepted_and_rejected_and_the_text_stays(often_right):
    """tests/lab/differential has the packed engine."""
    settings = plain_settings(slots=2, max_context=256, max_num_batched_tokens=32, audit_rate=1.0)
    rig = build_rig(parts_of(often_right, "fp32", engine="torch"), settings=settings)
    answer = rig.answer(TOKENS[:50])
    assert answer.ids == rig.answer(TOKENS[:50], speculate=False).ids
    assert answer.last.stats.verified > answer.last.stats.accepted > 5
    assert rig.wire.worker.counters.failed_steps == 0


@pytest.mark.slow
def test_a_worker_in_another_process_drafts_from_an_outline(often_right, tmp_path):
    open_outline(str(often_right)).write(tmp_path / "outline")
    with (
        role("worker", Named(tmp_path / "outline"), "--listen", "tcp://127.0.0.1:0") as address,
        verifier("spark", Named(often_right), "--worker", address, "--fixed-depth") as client,
    ):
        await_workers(client, 1)
        drafted(client)


@pytest.mark.slow
def test_a_dflash_drafter_gets_taps_of_one_streams_width(often_right, tmp_path):
    pair = TinyPair(often_right, DFlash(often_right, SECOND, vocab_size=288).save(tmp_path))
    with verifier("serve", pair, "--no-copy", "--max-context", "200", method="dflash", model=str(tmp_path)) as client:
        await_workers(client, 1)
        body = {"prompt": TOKENS[:50], "max_tokens": 20, "temperature": 0, "ignore_eos": True}
        with_drafts, alone = (
            client.post("/v1/completions", json=body | {"dspark_speculate": on}).json() for on in (True, False)
        )
    assert with_drafts["speculation"]["verified"] > 0
    assert with_drafts["choices"][0]["text"] == alone["choices"][0]["text"]
