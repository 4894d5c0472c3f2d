"""The drafts of every kind against those of llama.cpp's server. `-s` prints the counts.

DSPARK_TEST_LLAMA_SERVER names the program. DSPARK_TEST_GPU_LAYERS puts both on the GPU of a build that has one.
"""

import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import httpx
import numpy as np
import pytest

from dspark.app.serving.local_worker import free_port
from dspark.models.engines.llama_cpp.passes import Passes
from tests.drafters.on_llama_cpp import tiny
from tests.drafters.on_llama_cpp.served import TOKENS, agreement, by_place, conversation, served
from tests.processes import wait_until

SERVER, LAYERS = os.environ.get("DSPARK_TEST_LLAMA_SERVER"), int(os.environ.get("DSPARK_TEST_GPU_LAYERS", "0"))
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not SERVER, reason="llama-server is not named"),
    pytest.mark.usefixtures("with_llama_cpp"),
]
PATIENCE_S = 1200
"""Vulkan's software device compiles each shader for up to a minute."""
TYPES = {"glm": "mtp", "step": "mtp", "gemma": "mtp", "eagle3": "eagle3", "dspark": "dspark", "dflash": "dflash"}


def of_llama_server(target, drafter, kind, depth, prompts, log):
    """Its answers, and from its log the drafts of each in turn. Only a new slot has zeros for a head's first row."""
    port = free_port()
    words = f"--host 127.0.0.1 --port {port} -c 4096 -np {len(prompts)} -t 1 -fa off -v --swa-full --fit off"
    words += f" -ctk f32 -ctv f32 -ctkd f32 -ctvd f32 -ngl {LAYERS} -ngld {LAYERS} --no-spec-draft-backend-sampling"
    words += f" --spec-type draft-{kind} --spec-draft-n-max {depth} --spec-draft-p-min 0 --cache-ram 0"
    command = [SERVER, "-m", target, *(["-md", drafter] if drafter else []), *words.split()]
    with (
        log.open("w") as out,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=PATIENCE_S) as client,
    ):

        def answer(slot):
            asked = {"n_predict": TOKENS, "temperature": 0, "id_slot": slot, "return_tokens": True}
            return client.post("/completion", json={"prompt": prompts[slot], **asked}).json()

        server = subprocess.Popen(command, stdout=out, stderr=out)
        try:
            wait_until(
                lambda: "listening on" in log.read_text(errors="replace") or server.poll() is not None, PATIENCE_S
            )
            wait_until(lambda: client.get("/health").is_success, PATIENCE_S)
            with ThreadPoolExecutor() as threads:
                answers = list(threads.map(answer, range(len(prompts))))
        finally:
            server.terminate()
            server.wait()
    rounds = [[] for _ in prompts]
    for slot, place, token in re.findall(
        r"seq_id (\d), draft candidate +0, pos +(\d+): +(\d+)", log.read_text(errors="replace")
    ):
        if place == "0":
            rounds[int(slot)].append([])
        rounds[int(slot)][-1].append(int(token))
    return answers, rounds


@pytest.mark.parametrize("name", tiny.PAIRS)
def test_drafts_are_those_of_llama_server(name, tmp_path, monkeypatch):
    target, drafter = tiny.PAIRS[name](tmp_path)
    with served(target, n_gpu_layers=LAYERS, n_gpu_layers_draft=LAYERS) as own:
        assert own.spark.engine.core.model.model.on_gpu == bool(LAYERS)
        (prompts, ours), depth = conversation(own), own.pair.drafter.depth
    theirs, rounds = of_llama_server(target, drafter, TYPES.get(name, "dflash"), depth, prompts, tmp_path / "log")
    assert [one.tokens for one in ours] == [one["tokens"] for one in theirs]
    accepted = sum(one.last.stats.accepted for one in ours), sum(one["timings"]["draft_n_accepted"] for one in theirs)
    places = [by_place(*one) for one in zip(rounds, prompts, (one.tokens for one in ours), strict=True)]
    same, met = agreement([one.rounds for one in ours], places)
    verified, every = sum(one.last.stats.verified for one in ours), sum(len(one.rounds) for one in ours)
    print(f"\n{name}: the same drafts in {same} of {met} of {every} rounds; accepted {accepted} of our {verified}")
    assert 0 < accepted[0] < verified
    assert accepted[0] == pytest.approx(accepted[1], abs=3)
    if name != "dflash2":  # whose drafts it does not log
        assert met >= 0.9 * every
        assert same >= 0.95 * met
        assert agreement_with_late_taps(target, places, monkeypatch) < 0.8


def agreement_with_late_taps(target, places, monkeypatch):
    """The comparison must be able to fail."""
    result = Passes.result
    monkeypatch.setattr(Passes, "result", lambda self: replace(own := result(self), taps=np.roll(own.taps, 1, 0)))
    with served(target) as wrong:
        same, met = agreement([one.rounds for one in conversation(wrong)[1]], places)
    print(f"with the taps of each pass moved by a row: {same} of {met}")
    return same / met
