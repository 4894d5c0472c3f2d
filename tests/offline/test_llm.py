"""The Python API gives HTTP's answers, runs its guide, and leaves its caller's process as it was."""

import asyncio
import re
import runpy
import signal
import subprocess
import sys
import threading
from contextlib import suppress

import numpy as np
import psutil
import pytest

from dspark import LLM, SamplingParams
from dspark.offline import llm as llm_module
from dspark.offline.engine_process import to_arguments
from tests.hub.local_hub import hub  # noqa: F401
from tests.processes import ROOT, wait_until

pytestmark = pytest.mark.system

GREEDY = SamplingParams(temperature=0, max_tokens=4, ignore_eos=True)
HELLO = [{"role": "user", "content": "hello"}]


@pytest.fixture(scope="module")
def llm(packed_pair):
    with LLM(packed_pair.target, threads=1, num_speculative_tokens=0) as loaded:
        yield loaded


def token_ids(results):
    return [result.outputs[0].token_ids for result in results]


def is_running(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


def test_the_guide_runs(packed_pair, tiny_worker, monkeypatch):
    def tiny_llm(model, **options):
        drafts = {"drafter": packed_pair.drafter, "fixed_depth": True, "draft_deadline_ms": 60_000}
        return LLM(packed_pair.target, threads=1, **drafts, **options)

    monkeypatch.setattr("dspark.LLM", tiny_llm)
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "guides" / "python.md").read_text("utf-8"), re.S)
    script = packed_pair.target.parent / "guide.py"
    script.write_text("\n".join(blocks).replace("tcp://10.0.0.7:7777", tiny_worker.endpoint))
    names = runpy.run_path(str(script))
    assert len(names["reviews"]) == 2
    assert names["good"].outputs
    assert "context" in names["too_long"].error
    assert names["drafted_remotely"].speculation["from_workers"]["verified"] > 0
    with pytest.raises(RuntimeError, match="closed"):
        names["llm"].generate("a")


def test_a_batch_beyond_the_engine_s_queue_keeps_its_order(llm, capsys):
    lengths = np.random.default_rng(0).integers(1, 5, 200)
    prompts = [{"prompt_token_ids": np.array([number])} for number in range(200)]
    results = llm.generate(prompts, [SamplingParams(max_tokens=length, ignore_eos=True) for length in lengths])
    assert [result.prompt_token_ids for result in results] == [[number] for number in range(200)]
    assert [len(ids) for ids in token_ids(results)] == list(lengths)
    assert "200/200" in capsys.readouterr().err
    assert llm.generate([]) == llm.chat([]) == []


def test_both_routes_give_the_same_logprobs(llm):
    params = SamplingParams(n=2, seed=1, max_tokens=3, ignore_eos=True, logprobs=2, prompt_logprobs=0)
    (chatted,) = llm.chat(HELLO, params)
    (completed,) = llm.generate({"prompt_token_ids": chatted.prompt_token_ids}, params)
    assert (completed.outputs, completed.prompt_logprobs) == (chatted.outputs, chatted.prompt_logprobs)
    output = chatted.outputs[1]
    chosen = [position[token].logprob for token, position in zip(output.token_ids, output.logprobs, strict=True)]
    assert output.cumulative_logprob == pytest.approx(sum(chosen))
    assert "hello" in "".join(logprob.decoded_token for _, logprob in chatted.all_logprobs())


def test_a_tool_call_is_returned_apart_from_the_text(llm):
    tool = {
        "type": "function",
        "function": {"name": "wave", "parameters": {"type": "object", "additionalProperties": False}},
    }
    (result,) = llm.chat(HELLO, tools=[tool], tool_choice="required")
    assert result.outputs[0].tool_calls[0]["function"]["name"] == "wave"


@pytest.mark.parametrize(
    ("prompts", "params", "error", "message"),
    [
        (["a", "b"], [GREEDY, SamplingParams(temperature=-1)], ValueError, "prompt 1: .*temperature"),
        (["a", "b"], [GREEDY], ValueError, "2 prompts and 1 SamplingParams"),
        ("a", SamplingParams(n=0), ValueError, "prompt 0"),
        ("a", SamplingParams(top_p=float("nan")), ValueError, "prompt 0"),
        ("a", {"temperature": 0}, TypeError, "must be dspark's SamplingParams"),
        ([["a", "b"]], None, TypeError, "a prompt is a text"),
        (HELLO, None, TypeError, "`chat` takes messages"),
    ],
)
def test_bad_input_costs_only_its_own_call(llm, prompts, params, error, message):
    with pytest.raises(error, match=message):
        llm.generate(prompts, params)
    assert len(token_ids(llm.generate("a", GREEDY))[0]) == 4


def test_a_parameter_without_effect_is_warned_of(llm):
    with pytest.warns(UserWarning, match="no effect: temprature"):
        llm.generate("a", SamplingParams(extra_args={"temprature": 0}))


def test_an_interrupt_cancels_the_batch_and_keeps_the_model(llm, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    def receive(original=llm._engine._receive):
        statuses.append((message := original())["status"])
        return message

    before = token_ids(llm.generate(["b"] * 128, GREEDY))
    with monkeypatch.context() as patch:
        patch.setattr(llm_module, "read_answer", interrupt)
        with pytest.raises(KeyboardInterrupt):
            llm.generate(["a"] * 128, [GREEDY] * 8 + [SamplingParams(max_tokens=None, ignore_eos=True)] * 120)
    statuses = []
    monkeypatch.setattr(llm._engine, "_receive", receive)
    assert token_ids(llm.generate(["b"] * 128, GREEDY)) == before
    assert 500 in statuses  # the reply to a request that was cancelled instead of finished


def test_it_works_inside_a_running_event_loop_as_in_a_notebook_and_opens_no_port(llm):
    async def cell():
        return llm.chat([HELLO, HELLO], GREEDY)

    assert len(asyncio.run(cell())) == 2
    assert psutil.Process(llm._engine._process.pid).net_connections() == []


def test_keywords_become_options():
    options = {"tp": 2, "adaptive_depth": False, "invite": False, "worker": ["a", "b"], "speculative_config": {"k": 1}}
    expected = ["--tp=2", "--fixed-depth", "--worker=a", "--worker=b", '--speculative-config={"k": 1}']
    assert [word.replace("tensor-parallel-size", "tp") for word in to_arguments(options)] == expected


@pytest.mark.parametrize(
    ("options", "message"),
    [({"trust_remote_code": True}, "^No such option.*never runs code"), ({}, "no/such.gguf"), ({"port": 1}, "no HTTP")],
)
def test_a_wrong_model_or_option_is_a_value_error(options, message):
    with pytest.raises(ValueError, match=message):
        LLM("/no/such.gguf", **options)


SCRIPT = """
import logging, os, signal, sys

def state():
    handlers = [signal.getsignal(number) for number in signal.Signals]
    return handlers, logging.root.level, list(logging.root.handlers), dict(os.environ)

before = state()
import dspark
imported = {name for name in sys.modules if name.startswith("dspark")}
assert imported == {"dspark", "dspark.process", "dspark.process.addons"}
llm = dspark.LLM(sys.argv[1], drafter=sys.argv[2], threads=1, max_model_len=128)
if os.fork() == 0:
    sys.exit()
os.wait()
llm.generate("a")
assert state() == before and "numpy" not in sys.modules
print("generated", flush=True)
input()
llm.generate("a")
"""


@pytest.mark.parametrize("killed", ["nobody", "script", pytest.param("engine", marks=pytest.mark.slow)])
def test_a_script_without_a_main_guard_leaves_no_process(packed_pair, tmp_path, killed):
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, tmp_path / "script.py", packed_pair.target, packed_pair.drafter]
    pipe = subprocess.PIPE
    with psutil.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as script:
        assert script.stdout.readline() == "generated\n", script.communicate()
        engine, worker = script.children(recursive=True)
        if killed != "nobody":
            (script if killed == "script" else engine).kill()
        _, log = script.communicate("\n")
    wait_until(lambda: not is_running(engine) and not is_running(worker))
    assert ("RuntimeError: dspark's engine has ended (Killed)" in log) == (killed == "engine")
    assert ("Traceback" in log) == (killed == "engine")


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_a_script_that_ends_during_the_download_leaves_no_process(hub, number):  # noqa: F811
    def stall(request, name, content):
        if name == "model.safetensors":
            is_over.wait()
        else:
            request.wfile.write(content)

    is_over = threading.Event()
    hub.send = stall
    with psutil.Popen([sys.executable, "-c", "import dspark; dspark.LLM('org/Tiny')"]) as script:
        try:
            wait_until(lambda: "model.safetensors" in hub.downloads)
            children = script.children(recursive=True)
            script.send_signal(number)
            wait_until(lambda: not any(map(is_running, children)))
        finally:
            is_over.set()


@pytest.mark.slow
def test_a_group_of_ranks_gives_the_same_text_also_after_its_restart(llm, packed_pair):
    expected = token_ids(llm.generate("a", GREEDY))
    with LLM(packed_pair.target, tensor_parallel_size=2, num_speculative_tokens=0) as group:
        assert token_ids(group.generate("a", GREEDY)) == expected
        (rank,) = psutil.Process(group._engine._process.pid).children()
        rank.kill()
        wait_until(lambda: group.generate("a", GREEDY, raise_errors=False)[0].outputs)
        assert token_ids(group.generate("a", GREEDY)) == expected
