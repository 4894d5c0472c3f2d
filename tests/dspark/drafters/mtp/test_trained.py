"""Real acceptance: a tiny target that is trained with its head, in dspark and in llama.cpp. `-s` prints the figures.

DSPARK_TEST_LLAMA_CPP names llama.cpp's sources, and DSPARK_TEST_LLAMA_SERVER the program. DSPARK_TEST_TRAINED_HEAD may
name a folder in which the checkpoint and its GGUFs are kept.

The target is a two-layer Qwen3.5. The head learns one wrong word, so that some drafts are rejected. Eight greedy
answers with three drafts per round give these results:

- accepted drafts, `dspark serve`: 252 of 359
- accepted drafts, `llama-server`: 251 of 362
- rounds with the same three drafts in both, from the checkpoint, the GGUF or its companion file: 108 of 108
- rounds with the same first draft, with `--engine llama.cpp`: 122 of 122
- accepted with a wrong shift, with the inputs joined in the wrong order, or with the input norms' weights taken as they
  are stored: 3 % each

llama.cpp begins a head's context with one extra position, made of the first token and a hidden state of zeros. Like
vLLM, dspark's own implementation has no such position, so the test adds it.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import numpy as np
import pytest

from dspark.app.doctor.drafted_rounds import GREEDY
from dspark.app.serving.local_worker import free_port
from dspark.drafters.kind import DraftChain
from dspark.models.segments import FINAL_NORM, Segment
from dspark.sampling.philox import Keys
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark_workers.chain import ChainSampler, ProposalBuilder
from dspark_workers.slots import DraftSlots
from tests.dspark.drafters.mtp import training
from tests.dspark.drafters.mtp.heads import MISTAKES, Named, load, with_mistake
from tests.dspark.drafters.on_llama_cpp.served import agreement, by_place, served
from tests.e2e.roles import await_workers, verifier
from tests.support.processes import wait_until

SOURCES, SERVER = (os.environ.get(f"DSPARK_TEST_LLAMA_{name}") for name in ("CPP", "SERVER"))
pytestmark = pytest.mark.slow
needs_peer = pytest.mark.skipif(not (SOURCES and SERVER), reason="llama.cpp is not named")

WORDS = training.WORDS.split()
PROMPTS = ["".join(f" {WORDS[(n * at * at + 5 * at + n) % len(WORDS)]}" for at in range(4 + 3 * n)) for n in range(8)]
TOKENS, DEPTH = 48, 3
FILES = {
    "whole": ("tiny-F32.gguf",),
    "bare": ("apart/tiny-F32.gguf", "--no-mtp"),
    "head": ("apart/mtp-tiny-F32.gguf", "--mtp"),
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return Path(os.environ.get("DSPARK_TEST_TRAINED_HEAD") or tmp_path_factory.mktemp("trained"))


@pytest.fixture(scope="module")
def checkpoint(folder):
    return folder / "checkpoint" if (folder / "checkpoint").is_dir() else training.train(folder / "checkpoint")


@pytest.fixture(scope="module")
def ggufs(folder, checkpoint, tmp_path_factory):
    # For its `model_type`, transformers would split texts as Qwen does, and the converter would not know the tokenizer.
    checkpoint = shutil.copytree(checkpoint, tmp_path_factory.mktemp("copy") / "tiny")
    config = json.loads((checkpoint / "config.json").read_text())
    (checkpoint / "config.json").write_text(json.dumps({key: config[key] for key in config.keys() - {"model_type"}}))
    (folder / "apart").mkdir(exist_ok=True)
    for name, *options in (one for one in FILES.values() if not (folder / one[0]).is_file()):
        command = [sys.executable, Path(SOURCES, "convert_hf_to_gguf.py"), checkpoint, "--outtype", "f32", *options]
        subprocess.run([*command, "--outfile", folder / name], check=True)
    return {kind: folder / name for kind, (name, *_) in FILES.items()}


def rounds(target, peers=None):
    """(drafts, how many were accepted) of each round of each greedy answer, as far as it has room for three.

    peers: llama.cpp's drafts, which are then verified in place of ours, so that a tie that falls the other way moves no
    later round. The context also gets llama.cpp's further row, of the first token and a hidden state of zeros.
    """
    source = open_target(str(target))
    model, _ = load_for_serving(source, device="cpu", dtype="fp32", max_positions=128)
    drafter, cache, found = load(target, slots=1), model.new_cache(1, 128), []
    slots, sampler, extra = (
        DraftSlots(drafter, 1, 128),
        ChainSampler(drafter, source.config.vocab_size),
        int(bool(peers)),
    )
    for number, prompt in enumerate(map(source.tokenizer().encode, PROMPTS)):
        slots.open(0, 0, bytes([number]))
        if peers:
            slots.extend(0, 0, np.zeros((1, source.config.hidden_size), np.uint16))
            slots.add_tokens(0, 0, [0])
        text, rows, drafts, own = [], list(prompt), [], []
        found.append([])
        while len(text) + 1 + 2 * (DEPTH + 1) <= len(prompt) + TOKENS:
            result = model.forward(cache, [Segment(0, len(text), rows + drafts)], tap_layers=[FINAL_NORM])
            best = result.logits.argmax(1).tolist()[len(rows) - 1 :]
            accepted = next((n for n, draft in enumerate(drafts) if draft != best[n]), len(drafts))
            if drafts:
                found[-1].append((own, accepted))
            slots.extend(0, len(text) + extra, result.taps[: len(rows) + accepted])
            slots.add_tokens(0, len(text) + extra, rows + drafts[:accepted])
            text, rows = text + rows + drafts[:accepted], [best[accepted]]
            sampler.sample(
                [draft := ProposalBuilder(DraftChain(0, DEPTH, GREEDY, list(rows)), len(text), Keys(0, 0, 0))]
            )
            own = draft.proposal.tokens
            drafts = peers[number][len(found[-1])] if peers else own
    return found


def acceptance(answers):
    return np.mean([accepted / DEPTH for answer in answers for _, accepted in answer])


def test_most_drafts_are_accepted(checkpoint):
    print(f"\nacceptance: {(rate := acceptance(rounds(checkpoint))):.3f}")
    assert 0.6 < rate < 1


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_ruins_acceptance(mistake, checkpoint, tmp_path, monkeypatch):
    rate = acceptance(rounds(with_mistake(mistake, checkpoint, tmp_path / "wrong", monkeypatch)))
    print(f"\n{mistake}: {rate:.3f}")
    assert rate < 0.2


def of_llama_cpp(file, prompt, log):
    """Its answer, and from its log the drafts of each round. Only a new server has zeros for its further row."""
    port = free_port()
    words = f"--host 127.0.0.1 --port {port} -c 256 -np 1 -t 1 -fa off -ctk f32 -ctv f32 -ctkd f32 -ctvd f32 -v"
    words += f" --spec-type draft-mtp --spec-draft-n-max {DEPTH} --spec-draft-p-min 0"
    with log.open("w") as out, httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=60) as client:
        server = subprocess.Popen([SERVER, "-m", str(file), *words.split()], stdout=out, stderr=out)
        try:
            wait_until(lambda: "listening on" in log.read_text(errors="replace"))
            wait_until(lambda: client.get("/health").is_success)
            asked = {"n_predict": TOKENS, "temperature": 0, "cache_prompt": False}
            answer = client.post("/completion", json={"prompt": prompt, **asked}).json()
        finally:
            server.terminate()
            server.wait()
    best = list(map(int, re.findall(r"draft candidate +0, pos +\d+: +(\d+)", log.read_text(errors="replace"))))
    return answer, [best[at : at + DEPTH] for at in range(0, len(best), DEPTH)]


@needs_peer
def test_drafts_and_acceptance_are_those_of_llama_cpp(checkpoint, ggufs, tmp_path):
    theirs, their_drafts = zip(*(of_llama_cpp(ggufs["whole"], one, tmp_path / "log") for one in PROMPTS), strict=True)
    for target in (checkpoint, ggufs["whole"], ggufs["bare"]):
        pairs = zip(rounds(target, their_drafts), their_drafts, strict=True)
        same = [own == other for ours, others in pairs for (own, _), other in zip(ours, others, strict=False)]
        print(f"\n{target.name}: the same three drafts in {sum(same)} of {len(same)} rounds")
        assert np.mean(same) > 0.96  # our taps are rounded to bf16
    with verifier("serve", Named(ggufs["whole"]), "--fixed-depth") as client:
        await_workers(client, 1)
        bodies = ({"prompt": prompt, "temperature": 0, "max_tokens": TOKENS} for prompt in PROMPTS)
        answers = [client.post("/v1/completions", json=body).json() for body in bodies]
    assert [answer["choices"][0]["text"] for answer in answers] == [answer["content"] for answer in theirs]
    counts = {
        "dspark": [[one["speculation"][name] for name in ("accepted", "drafted")] for one in answers],
        "llama.cpp": [[one["timings"][name] for name in ("draft_n_accepted", "draft_n")] for one in theirs],
    }
    totals = {name: np.sum(pairs, 0).tolist() for name, pairs in counts.items()}
    print(f"\naccepted and drafted when served: {json.dumps(totals)}")
    own, other = (accepted / drafted for accepted, drafted in totals.values())
    assert abs(own - other) < 0.05


@needs_peer
@pytest.mark.usefixtures("with_llama_cpp")
def test_first_drafts_on_the_engine_llama_cpp_are_those_of_its_server(ggufs, tmp_path):
    theirs, their_drafts = zip(*(of_llama_cpp(ggufs["whole"], one, tmp_path / "log") for one in PROMPTS), strict=True)
    for target in (ggufs["whole"], ggufs["bare"]):
        with served(target) as own:
            prompts = list(map(own.spark.tokenizer.encode, PROMPTS))
            ours = own.answers(*prompts, tokens=TOKENS)
            assert [own.spark.tokenizer.decode(one.tokens) for one in ours] == [one["content"] for one in theirs]
        places = [by_place(*one) for one in zip(their_drafts, prompts, (one.tokens for one in ours), strict=True)]
        firsts = [{at: drafts[:1] for at, drafts in one.rounds.items()} for one in ours]
        (first, met), (whole, _) = agreement(firsts, places), agreement([one.rounds for one in ours], places)
        print(f"\n{target}: the same first draft in {first} of {met} rounds, and all three in {whole}")
        assert first >= 0.99 * met >= 0.9 * sum(map(len, firsts))
