"""A tiny random Qwen3.5 in the compiled pass: no draft and no hit changes its text, and a chat computes what is new.

With `DSPARK_TEST_LLAMA_CPP`, the chats have Qwen3.5's own template. `pytest -s` prints their figures.
"""

import json
import os
import random
import string
import urllib.request
from copy import replace
from pathlib import Path

import pytest

from dspark.native import step_library
from dspark.random_models import tiny_hybrid
from dspark.random_models.tiny_pair import write_drafter, write_noisy_copy, write_target_with_mtp_head
from dspark.startup.speculative import PromptLookupSettings
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from tests.support.processes import child
from tests.support.rig import LENGTH, build_rig, load_parts, plain_settings, with_draft_model
from tests.support.tiny_variants import write_noisy_copy_with_other_tokenizer

pytestmark = [pytest.mark.system, pytest.mark.skipif(step_library.library() is None, reason="needs the compiled pass")]

END, LETTERS = 257, range(64, 90)
TOKENS = 40
CACHING = [pytest.param(False, id="uncached", marks=pytest.mark.slow), pytest.param(True, id="cached")]


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return tiny_hybrid.write(tmp_path_factory.mktemp("hybrid") / "target", mtp=False, wrapped=False)


@pytest.fixture(scope="module")
def parts(target):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(step_library, "threads", lambda: 1)
        model, _ = load_for_serving(open_target(str(target)), device="cpu", dtype="packed")
        assert (model.description.saves_states, model.description.cuts_anywhere) == (True, True)
        yield replace(load_parts(target, write_drafter(target.with_name("drafter"), target)), model=model)


def rig_of(parts, caching, **others):
    settings = plain_settings(2, LENGTH, 32, enable_prefix_caching=caching, prefix_cache_gib=0.01)
    return build_rig(parts, settings=settings, **others)


def chats(rig, **params):
    """Three chats of three turns in two slots. The second turn repeats the answer, and the third drops it."""
    prompts = [[*range(10, 45), END, *[first, first + 1, first + 2] * 5, END, 1, 2] for first in (64, 70, 80)]
    readers = []
    for turn in range(3):
        readers += (latest := [rig.ask(one, max_tokens=TOKENS, allowed_token_ids=LETTERS, **params) for one in prompts])
        rig.finish(*latest)
        kept = [one + reader.ids if turn == 0 else one[:-1] for one, reader in zip(prompts, latest, strict=True)]
        prompts = [[*one, *range(20, 40), END, 1, 2] for one in kept]
    return readers


@pytest.fixture(scope="module")
def plain(parts):
    return [reader.ids for reader in chats(rig_of(parts, caching=False), speculate=False)]


@pytest.mark.expensive_except("dspark-cached")
@pytest.mark.parametrize("caching", CACHING)
@pytest.mark.parametrize("source", ["copies", "draft model", "translated", "dspark"])
def test_greedy_text_is_the_same_with_every_source_of_drafts(parts, target, plain, tmp_path, source, caching):
    if write := {"draft model": write_noisy_copy, "translated": write_noisy_copy_with_other_tokenizer}.get(source):
        parts = with_draft_model(parts, target, write(tmp_path / "small", target))
    rig = rig_of(
        parts,
        caching,
        copies=PromptLookupSettings(min_match_tokens=1, min_acceptance_probability=0.01)
        if source == "copies"
        else None,
    )
    rig.wire.connected = source != "copies"
    readers = chats(rig)
    assert [reader.ids for reader in readers] == plain
    assert 0 < sum(one.last.stats.accepted for one in readers) < sum(one.last.stats.verified for one in readers)
    assert [one.last.cached_tokens > 64 for one in readers[3:]] == [caching] * 6


@pytest.mark.parametrize("caching", CACHING)
def test_greedy_text_is_the_same_with_a_rejection_at_every_position(parts, caching):
    rig, prompt, met = (
        rig_of(parts, caching, copies=PromptLookupSettings(searches_request_text=False)),
        list(range(10, 60)),
        set(),
    )
    rig.wire.connected = False
    text = rig.answer(prompt, max_tokens=60, speculate=False).ids
    for wrong in range(10, 45):
        reader = rig.answer(prompt, max_tokens=60, prediction=(*text[:wrong], text[wrong] ^ 1, *text[wrong + 1 :]))
        assert reader.ids == text
        rounds = zip(reader.last.stats.per_step_accepted, reader.last.stats.per_step_verified, strict=True)
        met |= {kept for kept, depth in rounds if kept < depth}
    assert met == set(range(max(met) + 1)) >= set(range(8))


def shared(first, second):
    """How many tokens both begin with."""
    pairs = list(zip(first, second, strict=False))
    return next((at for at, (one, other) in enumerate(pairs) if one != other), len(pairs))


class Chats:
    """It sees all tokens, and so knows what the cache of a target without a state could have had."""

    def __init__(self, url, always_drafts):
        self._always_drafts = always_drafts
        self._url, self._texts, self._dice = url, [[]], random.Random(0)

    def words(self, length):
        return "".join(self._dice.choices(string.ascii_lowercase, k=length))

    def turn(self, messages, **fields):
        """Appends the answer. Returns how many tokens an earlier text had too, and how many were cached."""
        body = {"messages": messages, **fields}
        prompt = self._post("/tokenize", body)["tokens"]
        # Letters come back as the same tokens, which random bytes would not.
        how = {"temperature": 0, "max_tokens": 200, "logit_bias": dict.fromkeys(LETTERS, 50)}
        answer = self._post(
            "/v1/chat/completions", body | how | {"thinking_token_budget": 100, "dspark_token_origins": True}
        )
        (choice,), cached = answer["choices"], answer["usage"]["prompt_tokens_details"]["cached_tokens"]
        known = max(shared(prompt[:-1], text) for text in self._texts)
        assert answer["usage"]["prompt_tokens"] == len(prompt) > 4000
        assert cached <= known
        if self._always_drafts and "tool_choice" not in fields:  # a grammar forces most of a call
            assert any(choice["dspark"]["from_draft"])
        self._texts.append(prompt + choice["dspark"]["token_ids"][:-1])
        messages.append({name: value for name, value in choice["message"].items() if value})
        return known, cached

    def _post(self, path, body):
        request = urllib.request.Request(
            self._url + path, json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        with urllib.request.urlopen(request, timeout=120) as answer:
            return json.load(answer)


@pytest.fixture(scope="module", params=["copies", pytest.param("head", marks=pytest.mark.slow)])
def served(request, tmp_path_factory):
    directory, has_head = tmp_path_factory.mktemp("served"), request.param == "head"
    directory = write_target_with_mtp_head(directory) if has_head else tiny_hybrid.write(directory, mtp=False)
    if sources := os.environ.get("DSPARK_TEST_LLAMA_CPP"):
        (directory / "chat_template.jinja").write_text(Path(sources, "models/templates/Qwen3.5-4B.jinja").read_text())
    options = ["--port", "0", "--slots", "2", "--threads", "1"]
    options += ["--fixed-depth", "--no-copy"] if has_head else ["--speculative-config", '{"method": "suffix"}']
    with child("serve", str(directory), *options) as server:
        yield Chats(server.wait_for(r"ready: .*?(http://[\d.:]+)"), always_drafts=has_head)


CITY = {"type": "object", "properties": {"city": {"enum": ["Oslo", "Lima"]}}, "required": ["city"]}
TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": CITY}}]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "thinks", [pytest.param(True, id="thinking"), pytest.param(False, id="plain", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("calls", [0, 2], ids=["questions", "calls"])
def test_three_agents_in_two_slots_compute_little_more_than_without_a_state(served, thinks, calls):
    fields = {"chat_template_kwargs": {"enable_thinking": thinks}, **({"tools": TOOLS} if calls else {})}
    system = {"role": "system", "content": served.words(3700)}
    agents, hits = [[system] for _ in range(3)], []
    for step in range(calls + 2):
        for messages in agents:
            if 0 < step <= calls:
                call = messages[-1]["tool_calls"][0]["id"]
                messages.append({"role": "tool", "tool_call_id": call, "content": served.words(90)})
            else:
                messages.append({"role": "user", "content": served.words(300 + len(hits))})
            choice = {"tool_choice": "required", "parallel_tool_calls": False} if step < calls else {}
            hits.append(served.turn(messages, **fields, **choice))
    again = [known - cached for known, cached in hits[1:]]
    print(f"\ntokens in common with an earlier text that were computed again, from the second request on: {again}")
    assert max(known // 16 * 16 - cached for known, cached in hits[1:]) <= 16  # beyond a target without a state
