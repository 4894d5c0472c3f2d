"""DFlash, DFlash 2 and Gemma 4's DSpark over real processes: drafts are accepted, and the text is the target's own."""

import pytest
import torch
from safetensors.torch import load_file
from torch.nn import functional as F
from transformers import AutoModelForCausalLM

from dspark.random_models.tiny_pair import write_drafter
from tests.conftest import TinyPair
from tests.dspark.drafters.blocks.outside_drafters import SECOND, DFlash, Gemma4, rewrite
from tests.e2e.roles import await_workers, drafted, verifier, worker
from tests.support.tiny_variants import LETTERS, write_packable_target

pytestmark = pytest.mark.system

TOKENS, SHORT = 40, ("--max-context", "200")


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return write_packable_target(tmp_path_factory.mktemp("target"))


def half_taught(theirs, model, steps):
    """It learns the target's one answer for a few steps, so that some of its drafts are right and some are not."""
    text = model.generate(torch.tensor([LETTERS]), max_new_tokens=TOKENS + 8, do_sample=False, eos_token_id=None)[0]
    with torch.no_grad():
        taps = theirs.package.extract_context_feature(
            model(text[None], output_hidden_states=True).hidden_states, [0, 2]
        )
    anchors = torch.arange(len(LETTERS), len(text) - 7)
    context, blocks = torch.arange(len(text)).expand(len(anchors), -1), anchors[:, None] + torch.arange(8)
    seen = F.pad(context < anchors[:, None], (0, 8), value=True)[:, None, None]
    optimizer = torch.optim.Adam(theirs.model.parameters(), 3e-3)
    for _ in range(steps):
        _, logits = theirs.rows(taps.expand(len(anchors), -1, -1), text[anchors], torch.cat([context, blocks], 1), seen)
        optimizer.zero_grad()
        F.cross_entropy(logits.transpose(1, 2), text[blocks[:, 1:]]).backward()
        optimizer.step()
    return theirs


@pytest.mark.expensive
@pytest.mark.parametrize("second", [pytest.param(False, marks=pytest.mark.slow), True])
def test_dflash_takes_the_rounds_that_its_authors_loop_takes(target, tmp_path, monkeypatch, second):
    model = AutoModelForCausalLM.from_pretrained(target)
    theirs = half_taught(DFlash(target, SECOND if second else {}, scale=0.1), model, 12 if second else 30)
    monkeypatch.setattr(theirs.package, "_cuda_time", lambda: 0.0)
    wanted = theirs.package.dflash_generate(
        theirs.model, model, torch.tensor([LETTERS]), TOKENS, None, return_stats=True
    )
    pair, options = TinyPair(target, theirs.save(tmp_path)), ("--no-copy", "--dtype", "fp32", *SHORT)
    with verifier("serve", pair, *options, method="dflash", model=str(tmp_path)) as client:
        await_workers(client, 1)
        body = {"prompt": LETTERS, "max_tokens": TOKENS, "ignore_eos": True}
        greedy, alone, sampled = (
            client.post("/v1/completions", json=body | {"temperature": heat, "dspark_speculate": on}).json()
            for heat, on in ((0, True), (0, False), (0.7, True))
        )
    stats = greedy["speculation"]
    assert greedy["choices"][0]["text"] == alone["choices"][0]["text"]
    assert 10 < stats["accepted"] < stats["verified"]
    # Our taps travel in bf16, and their last block is shorter.
    assert stats["rounds"] + stats["target_only_steps"] == pytest.approx(len(wanted.acceptance_lengths), abs=1)
    assert (sampled["speculation"]["lane"], sampled["speculation"]["target_only_steps"] <= 1) == ("ratio", True)


@pytest.mark.slow
def test_gemmas_drafter_on_two_ranks_of_a_worker(target, tmp_path):
    theirs, bigrams = (
        Gemma4(),
        load_file(write_drafter(tmp_path / "bigrams", target) / "model.safetensors"),
    )
    theirs.heads |= {
        name: weight for name, weight in bigrams.items() if name.startswith(("markov_head", "lm_head", "d2t"))
    }
    pair = TinyPair(target, theirs.save(tmp_path / "gemma"))
    rewrite(pair.drafter, lambda raw: raw | {"draft_vocab_size": len(bigrams["d2t"])})
    with (
        worker(pair, "--no-copy", "--tp", "2", *SHORT) as address,
        verifier("spark", pair, "--worker", address, *SHORT, method="dspark", model=str(pair.drafter)) as client,
    ):
        await_workers(client, 1)
        drafted(client)
