"""The plugin between made-up vLLM batches and a worker that reads the tap behind the final norm."""

from copy import replace
from types import SimpleNamespace

import pytest
import torch

from dspark.models.segments import FINAL_NORM
from dspark_spark.drafting.link.kept_texts import KeptTexts
from dspark_vllm.pair import PluginModelPair
from dspark_vllm.requests import PrefixOwners, shortest_shared_hit
from tests.plugin.runner import PROMPT, Runner, taps_of
from tests.support.scribe import DRAFTS, with_scribe

pytestmark = pytest.mark.system


@pytest.fixture
def scribed(parts, monkeypatch):
    """Its worker keeps no earlier text, so every tap travels."""
    monkeypatch.setattr(KeptTexts, "record_finished", lambda self, lease: None)
    return with_scribe(parts, width=128)


def check(runner, rounds, name, start=0):
    """The last round had the request's text from `start` on, and the taps of all but its anchor. Returns its scope."""
    text, ((first, scope), tokens, rows) = runner.texts[name], rounds[-1]
    taps = taps_of(torch.tensor(text), torch.arange(len(text))).bfloat16().view(torch.uint16).tolist()
    assert (first, tokens, rows) == (start, text[start:], taps[start:-1])
    return scope


def test_the_worker_has_every_token_through_chunks_rejections_fillers_and_a_step_without_drafts(scribed, device):
    parts, rounds = scribed
    runner = Runner(parts, device=device)
    runner.add("a", 2)
    runner.step(a=25)
    for number in (15, 0, 2, DRAFTS + 1):  # the last accepts a filler too
        (drafts,) = runner.step(a=number)
        check(runner, rounds, "a")
        assert drafts == [runner.texts["a"][-1] + step for step in (1, 2, 3)] + [0]
    runner.step(depth=0, a=1)
    runner.step(a=0)
    check(runner, rounds, "a")
    assert runner.count("spec_decode_num_verified_tokens_total") == 4 * DRAFTS
    runner.check()


def test_a_hit_has_the_taps_and_the_scope_of_its_owner_or_begins_late(scribed):
    parts, rounds = scribed
    runner, scopes = Runner(parts), []
    requests = {"first": (0, 7, None), "hit": (32, 7, None), "salted": (0, 8, None), "late": (32, 7, "adapter")}
    for slot, (name, (computed, block, adapter)) in enumerate(requests.items()):
        runner.add(name, slot, computed=computed, block=block, adapter=adapter)
        runner.step(**{name: 40 - computed})
        scopes.append(check(runner, rounds, name, 32 if name == "late" else 0))
    assert scopes[0] == scopes[1] != scopes[2]
    runner.step(late=2)
    check(runner, rounds, "late", 32)
    runner.check()


@pytest.mark.parametrize("hit", [32, 36])
def test_a_chat_finds_its_taps_when_vllm_hands_it_the_equal_first_block_of_another(scribed, hit):
    parts, rounds = scribed
    runner, chat = Runner(parts), [*PROMPT[:16], *range(150, 190)]
    for name, tokens, block in (("other", PROMPT, 7), ("first turn", chat, 8)):
        runner.add(name, 0, tokens, block=block)
        runner.step(**{name: len(tokens)})
        runner.finish(name)
    # The third turn needs the blocks that the second has named behind its hit.
    for name, computed in (("second turn", hit), ("third turn", 80)):
        chat = [*chat, *range(200, 230)]
        runner.add(name, 0, chat, computed, block=7)
        runner.step(**{name: len(chat) - computed})
        check(runner, rounds, name)
        runner.check()
    assert runner.count("tap_positions_total", "missed") == 0


@pytest.mark.parametrize(
    ("connector", "block", "ranks", "shared"),
    [(None, 32, 1, True), ("a connector", 16, 1, False), (None, 48, 1, False), (None, 32, 2, False)],
)
def test_a_hit_that_is_copied_into_a_used_block_has_its_taps_and_a_scope_of_its_own(
    scribed, connector, block, ranks, shared
):
    config = SimpleNamespace(
        kv_transfer_config=connector,
        cache_config=SimpleNamespace(block_size=block),
        parallel_config=SimpleNamespace(decode_context_parallel_size=ranks),
    )
    parts, rounds = scribed
    runner, scopes = Runner(parts, min_shared_hit_tokens=shortest_shared_hit(config)), []
    for name, computed in (("before", 0), ("hit", 32)):
        runner.add(name, 0, computed=computed, block=7)
        runner.step(**{name: 40 - computed})
        scopes.append(check(runner, rounds, name))
        runner.check()
    assert (scopes[0] == scopes[1]) == shared


def test_a_hit_has_an_owner_only_where_all_kinds_of_layers_agree():
    owners = PrefixOwners()

    def owner(name, computed, *blocks):
        return owners.find_owner(SimpleNamespace(req_id=name, num_computed_tokens=computed, block_ids=blocks))

    assert [owner("a", 0, [3], [4]), owner("b", 0, [0, 5], [6])] == ["a", "b"]
    assert [owner("c", 64, [0, 9], [4]), owner("d", 32, [3], [6]), owner("e", 64, [0, 9], [])] == ["a", "d", "e"]


@pytest.mark.parametrize(
    ("layers", "asked", "taps"),
    [((FINAL_NORM,), [], "n"), ((2, FINAL_NORM), [3], "an"), ((0, 2), [1, 3], "aa"), ((), [], "")],
)
def test_vllm_is_asked_for_layers_only(parts, layers, asked, taps):
    pair = PluginModelPair(None, None, replace(parts.drafter, config=SimpleNamespace(target_layer_ids=layers)))
    assert (pair.aux_layers, "".join(pair.taps(["a"] * len(asked) or None, "n"))) == (asked, taps)
