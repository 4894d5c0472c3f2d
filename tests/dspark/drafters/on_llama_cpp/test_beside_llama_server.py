"""The drafts of every kind, and the hits of a chat, against those of llama.cpp's server. `-s` prints the counts.

DSPARK_TEST_LLAMA_SERVER names the program. DSPARK_TEST_GPU_LAYERS puts both on the GPU of a build that has one.
"""

import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from copy import replace

import httpx
import numpy as np
import pytest

from dspark.app.serving.local_worker import free_port
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.passes import LlamaPasses
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.dspark.drafters.on_llama_cpp.served import (
    TOKENS,
    Traffic,
    agreement,
    by_place,
    conversation,
    letters,
    served,
)
from tests.support.indexer_models import VOCABULARY, write_indexer_model
from tests.support.processes import wait_until
from tests.support.state_models import count_rows
from tests.support.tiny_gguf import VOCAB

SERVER, LAYERS = os.environ.get("DSPARK_TEST_LLAMA_SERVER"), int(os.environ.get("DSPARK_TEST_GPU_LAYERS", "0"))
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not SERVER, reason="llama-server is not named"),
    pytest.mark.usefixtures("with_llama_cpp"),
]
PATIENCE_S = 1200
"""Vulkan's software device compiles each shader for up to a minute."""
TYPES = {"glm": "mtp", "step": "mtp", "gemma": "mtp", "eagle3": "eagle3", "dspark": "dspark", "dflash": "dflash"}


@contextmanager
def llama_server(arguments, log):
    """Run llama-server, and yield a function that asks it for the greedy answer to a prompt."""
    port = free_port()
    common = f"--host 127.0.0.1 --port {port} -c 4096 -t 1 -fa off -v --fit off -ctk f32 -ctv f32 -ngl {LAYERS}"
    with (
        log.open("w") as out,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=PATIENCE_S) as client,
    ):

        def answer(prompt, **fields):
            usual = {"prompt": prompt, "n_predict": TOKENS, "temperature": 0, "return_tokens": True}
            return client.post("/completion", json=usual | fields).json()

        server = subprocess.Popen([SERVER, *common.split(), *arguments], stdout=out, stderr=out)
        try:
            wait_until(
                lambda: "listening on" in log.read_text(errors="replace") or server.poll() is not None, PATIENCE_S
            )
            wait_until(lambda: client.get("/health").is_success, PATIENCE_S)
            yield answer
        finally:
            server.terminate()
            server.wait()


def of_llama_server(target, drafter, kind, depth, prompts, log):
    """Its answers, and from its log the drafts of each in turn. Only a new slot has zeros for a head's first row."""
    words = f"-np {len(prompts)} --swa-full -ctkd f32 -ctvd f32 -ngld {LAYERS} --no-spec-draft-backend-sampling"
    words += f" --spec-type draft-{kind} --spec-draft-n-max {depth} --spec-draft-p-min 0 --cache-ram 0"
    arguments = ["-m", target, *(["-md", drafter] if drafter else []), *words.split()]
    with llama_server(arguments, log) as answer, ThreadPoolExecutor() as threads:
        answers = list(threads.map(lambda slot: answer(prompts[slot], id_slot=slot), range(len(prompts))))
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
    result = LlamaPasses.result
    monkeypatch.setattr(LlamaPasses, "result", lambda self: replace(own := result(self), taps=np.roll(own.taps, 1, 0)))
    with served(target) as wrong:
        same, met = agreement([one.rounds for one in conversation(wrong)[1]], places)
    print(f"with the taps of each pass moved by a row: {same} of {met}")
    return same / met


def chat_with_side_requests(ask):
    """Hold a chat, and return the tokens that were computed for some of its prompts, and all answers.

    `ask` takes a prompt, and returns its answer and that number.
    """

    def message(seed, length):
        return [VOCABULARY.bos_id, *letters(seed, length), VOCABULARY.eos_id]

    header = [VOCABULARY.bos_id, *letters(0, 2)]
    system = message(1, 600)
    computed = {}
    answers = []

    def turn(history, name=None):
        answer, count = ask(history + header)
        answers.append(answer)
        if name:
            computed[f"{name}, of {len(history + header)}"] = count
        return [*history, *header, *answer, VOCABULARY.eos_id]

    chat = turn(system + message(2, 260))
    chat = turn(chat + message(3, 30), "second turn")
    turn(system + message(4, 30), "another chat with that system prompt")
    for seed in range(5, 8):
        turn(message(seed, 100))
    chat = turn(chat + message(8, 30), "third turn, after four other chats")
    turn(chat[: -TOKENS - 1] + chat[-10:] + message(9, 30), "fourth turn, without the last answer's reasoning")
    return computed, answers


@pytest.mark.parametrize("name", ["qwen4exp", "glm5-next"])
def test_a_second_turn_computes_no_more_than_in_llama_server(name, tmp_path, monkeypatch):
    """dspark's tokens are counted at the call into llama.cpp, from the request's arrival to its first token."""
    target = write_indexer_model(tmp_path, name)
    rows = count_rows(monkeypatch, library.LlamaContext, "run")

    def ask_dspark(prompt):
        rows.clear()
        answer = traffic.start(prompt, TOKENS, allowed_token_ids=tuple(tiny.LETTERS))
        count = sum(rows)
        traffic.finish()
        return answer.tokens, count

    def ask_llama_server(prompt):
        reply = complete(prompt, logit_bias=[[token, False] for token in range(VOCAB) if token not in tiny.LETTERS])
        return reply["tokens"], reply["timings"]["prompt_n"]

    with served(target, slots=2, max_context=2048) as server:
        traffic = Traffic(server)
        ours, our_answers = chat_with_side_requests(ask_dspark)
    with llama_server(["-m", target, "-np", "2"], tmp_path / "log") as complete:
        theirs, their_answers = chat_with_side_requests(ask_llama_server)
    for request, count in ours.items():
        print(f"\n{name}, {request}: dspark computes {count}, llama-server {theirs[request]}", end="")
    assert our_answers == their_answers
    second_turn = next(iter(ours))
    assert 0 < ours[second_turn] <= theirs[second_turn]
