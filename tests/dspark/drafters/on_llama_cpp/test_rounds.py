"""Every kind that llama.cpp computes, through the engine, the wire's frames and the audit."""

import pytest

from dspark.models.engines.llama_cpp import library
from dspark.startup.settings import DecodingOptions, RequestGroups
from dspark_spark.engine.pacing.pass_times import make_forward_timer
from dspark_spark.monitoring.alarm import MIN_PROPOSALS, ZeroAcceptance
from dspark_workers.worker import Worker
from tests.dspark.drafters.mtp.heads import Named
from tests.dspark.drafters.on_llama_cpp.served import agreement, conversation, letters, served
from tests.dspark.drafters.on_llama_cpp.tiny import LETTERS, PAIRS
from tests.e2e import roles as processes
from tests.support.llama_cpp_models import write_qwen

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp", "unprobed")]
BY_CHANCE = ("dflash", "dflash2")


def kinds(*quick):
    return pytest.mark.parametrize(
        "name", [pytest.param(one, marks=[] if one in quick else pytest.mark.slow) for one in PAIRS]
    )


def assert_alike(ours, others):
    same, met = agreement(*([one.rounds for one in answers] for answers in (ours, others)))
    assert [one.tokens for one in ours] == [one.tokens for one in others]
    assert same >= 0.9 * met > 0.8 * sum(len(one.rounds) for one in ours)


def assert_text_is_the_targets(server, prompts, answers):
    """Compare with answers that use neither drafts nor any KV entry of an earlier request."""
    for index, (prompt, answer) in enumerate(zip(prompts, answers, strict=True)):
        (plain,) = server.answers(prompt, tokens=len(answer.tokens), speculate=False, salt=f"plain {index}")
        assert (plain.last.cached_tokens, plain.last.stats.verified) == (0, 0)
        assert answer.tokens == plain.tokens


def share_accepted(answers):
    return sum(one.last.stats.accepted for one in answers) / sum(one.last.stats.verified for one in answers)


@pytest.mark.expensive_except("glm")
@kinds("glm", "step", "gemma", "eagle3", "dspark", "dflash")
def test_the_text_is_the_targets_and_the_drafts_are_those_of_a_request_alone_or_of_a_worker(name, files):
    target, drafter = files(name)
    with served(target) as own:
        prompts, answers = conversation(own)
        assert_text_is_the_targets(own, prompts, answers)
        assert (0 if name in BY_CHANCE else 0.2) < share_accepted(answers) < 0.9
        assert all(one.last.stats.target_only_steps <= 2 for one in answers)
        assert_alike(answers[2:], own.answers(prompts[2], salt="no hit"))
        # A first round takes in all rows at once, and must draft what a later one does after the same text.
        text, places = prompts[0] + answers[0].tokens, list(answers[0].rounds)[1:11]
        anew = [own.answers(text[: at - 1], tokens=6, salt=str(at))[0].rounds[at] for at in places]
        assert sum(drafts == answers[0].rounds[at] for at, drafts in zip(places, anew, strict=True)) >= 9
        assert not own.spark.metrics.alarms.raised
        sampled = own.answers(*prompts, temperature=1.0, seed=1, lane="ratio", tokens=24)
        assert share_accepted(sampled) > 0
        assert all(one.last.stats.target_only_steps <= 2 for one in sampled)  # the audit has passed
    if name != "gemma":
        with served(target, drafter and {"model": str(drafter)}, apart=True) as apart:
            assert_alike(answers[:2], apart.answers(*prompts[:2]))


@pytest.mark.expensive_except("dspark")
@kinds("eagle3", "dspark")
def test_a_window_moves_in_a_pool_that_holds_one_request_and_a_half(name, files):
    prompts = [letters(seed, 150) for seed in range(3)]
    with served(files(name)[0], {"draft_reach": 64}, max_context=256, kv_cache_tokens=384) as own:
        answers = own.answers(*prompts, tokens=100)
        assert_text_is_the_targets(own, prompts, answers)
    assert share_accepted(answers) > (0 if name in BY_CHANCE else 0.2)
    assert all(one.last.stats.target_only_steps <= 8 for one in answers)


@pytest.mark.expensive_except("dspark", "glm")
@pytest.mark.parametrize("name", ["glm", "step", "gemma", "eagle3", "dspark", "dflash2"])
def test_nothing_drawn_decides_a_rounds_work(name, files, monkeypatch):
    """The time of an MoE pass depends on its tokens too, so only the last draft may be drawn."""
    passes, run, run_with_states = [], library.DraftContext.run, library.DraftContext.run_with_states

    def note(call):
        def noted(context, parts, *others, **how):
            passes.append([list(one.tokens) if name == "glm" else len(one.tokens) for one in parts])
            call(context, parts, *others, **how)

        return noted

    monkeypatch.setattr(library.DraftContext, "run", note(run))
    monkeypatch.setattr(library.DraftContext, "run_with_states", note(run_with_states))
    monkeypatch.setattr(Worker, "_reply", lambda *words, reply=Worker._reply: passes.append("end") or reply(*words))
    work, drafts = [], set()
    with served(files(name)[0], {"draft_temperature": 4.0}, stop_below=0.01) as own:
        for seed in range(5):
            only = {"allowed_token_ids": (LETTERS[0],), "temperature": 1.0, "tokens": 6, "lane": "ratio"}
            drafts.add(tuple(own.answers(letters(1, 9), seed=seed, salt=str(seed), **only)[0].rounds[10]))
            work.append(passes[: passes.index("end")])
            passes.clear()
    assert len(drafts) > 1
    assert work[0]
    assert work == work[:1] * 5


@pytest.mark.expensive_except("dspark")
@kinds("step", "gemma", "eagle3", "dspark")
def test_an_inert_drafter_raises_the_alarm(name, files):
    with served(files(name, is_inert=True)[0]) as own:
        own.answers(letters(1, 9), tokens=MIN_PROPOSALS + 8)
        assert ZeroAcceptance.NAME in own.spark.metrics.alarms.raised


def test_the_planner_times_its_passes_beside_a_drafter_that_reads_the_cache(files, monkeypatch):
    """The planner's timer runs before every step. The depth is fixed, because a planned one may verify no draft."""

    def time_a_pass_and_step():
        time_pass(4)
        return step()

    prompts = [letters(1, 9), letters(2, 40)]
    with served(files("gemma")[0]) as timed:
        time_pass = make_forward_timer(timed.spark.engine.core.model, LETTERS)
        step = timed.spark.engine.step
        monkeypatch.setattr(timed.spark.engine, "step", time_a_pass_and_step)
        answers = timed.answers(*prompts)
    assert all(answer.last.stats.accepted >= 10 for answer in answers)
    with served(files("gemma")[0]) as untimed:
        assert_text_is_the_targets(untimed, prompts, answers)
        assert_alike(answers, untimed.answers(*prompts))


def test_two_groups_take_turns_in_the_targets_cache(files):
    prompts, decoding = (
        [letters(1, 9), letters(2, 40)],
        DecodingOptions(adaptive_depth=False, request_groups=RequestGroups("2")),
    )
    with served(files("gemma")[0], decoding=decoding) as two, served(files("gemma")[0]) as one:
        assert_alike(two.answers(*prompts), one.answers(*prompts))


@pytest.mark.expensive
def test_a_bare_serve_runs_the_head_of_qwen_in_its_own_process(tmp_path):
    with processes.verifier("serve", Named(write_qwen(tmp_path)), "--engine", "llama.cpp", "--fixed-depth") as client:
        processes.await_workers(client, 1)
        assert processes.drafted(client)["target_only_steps"] <= 2
        assert "inproc://drafter" in client.get("/metrics").text
