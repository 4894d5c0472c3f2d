"""The Python API gives HTTP's answers, runs its guide, and leaves its caller's process as it was."""

import asyncio
import io
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress

import numpy as np
import psutil
import pytest
from PIL import Image

from dspark import LLM, SamplingParams, StructuredOutputsParams, TokensPrompt
from dspark.offline import batch, engine_client
from dspark.offline.engine_process import to_arguments
from tests.dspark.hub.local_hub import hub  # noqa: F401
from tests.e2e.manual.examples import check_python_guide
from tests.support.image_files import saved
from tests.support.processes import ROOT, wait_until

pytestmark = pytest.mark.system

GREEDY = SamplingParams(temperature=0, max_tokens=4, ignore_eos=True)
HELLO = [{"role": "user", "content": "hello"}]
QUESTION_TEMPLATE = "{% for message in messages %}Q: {{ message.content }}{% endfor %}"


@pytest.fixture(scope="module")
def llm(packed_pair):
    with LLM(packed_pair.target, threads=1, num_speculative_tokens=0) as loaded:
        yield loaded


def token_ids(results):
    return [result.outputs[0].token_ids for result in results]


def with_image(image):
    return [{"role": "user", "content": [{"type": "image", "image": image}]}]


def is_running(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


def test_the_guide_runs(packed_pair, tiny_worker, monkeypatch):
    guide = (ROOT / "docs" / "guides" / "python.md").read_text("utf-8")
    check_python_guide(guide, packed_pair, tiny_worker, monkeypatch)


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
    assert [next(iter(position)) for position in output.logprobs] == output.token_ids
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
        ({"prompt": "<image>", "multi_modal_data": {}}, None, TypeError, "give `chat` a part"),
        (b"bytes", None, TypeError, "a prompt is a text"),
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
        patch.undo()
        raise KeyboardInterrupt

    def receive(messages, original=llm._engine._receive):
        statuses.append((message := original(messages))["status"])
        return message

    before = token_ids(llm.generate(["b"] * 128, GREEDY))
    with monkeypatch.context() as patch:
        patch.setattr(batch, "read_answer", interrupt)
        with pytest.raises(KeyboardInterrupt):
            llm.generate(["a"] * 128, [GREEDY] * 8 + [SamplingParams(max_tokens=None, ignore_eos=True)] * 120)
    statuses = []
    monkeypatch.setattr(llm._engine, "_receive", receive)
    assert token_ids(llm.generate(["b"] * 128, GREEDY)) == before
    assert 500 in statuses  # the reply to a request that was cancelled instead of finished


@pytest.mark.expensive
def test_a_caller_that_stops_reading_keeps_its_engine_and_its_batch(packed_pair, monkeypatch):
    """To the engine this looks like Ctrl-Z. The logprobs fill the pipe of the replies."""

    def pause(*arguments):
        monkeypatch.undo()
        time.sleep(7)
        return batch.read_answer(*arguments)

    with LLM(packed_pair.target, threads=1, num_speculative_tokens=0, progress_deadline_s=3) as llm:
        monkeypatch.setattr(batch, "read_answer", pause)
        results = llm.generate(["a"] * 32, SamplingParams(max_tokens=40, ignore_eos=True, logprobs=10))
    assert [len(ids) for ids in token_ids(results)] == [40] * 32


def test_a_late_invalid_prompt_raises_before_anything_is_generated(llm):
    with pytest.raises(ValueError, match=r"prompt 200: .*context") as raised:
        llm.generate(["a"] * 200 + ["word " * 5000], GREEDY)
    assert [result.finished for result in raised.value.results] == [False] * 201


def test_an_answer_that_breaks_its_schema_is_an_error(llm):
    def asking_for(item):
        schema = {"const": [item], "not": {"contains": {"const": 7}}}
        return SamplingParams(max_tokens=9, structured_outputs=StructuredOutputsParams(json=schema))

    valid, invalid = llm.generate(["a", "a"], [asking_for(8), asking_for(7)], raise_errors=False)
    assert (valid.outputs[0].text, invalid.finished) == ("[8]", False)
    with pytest.raises(ValueError, match="breaks the keyword `not`"):
        llm.generate("a", asking_for(7))


def test_a_row_that_cannot_be_read_costs_only_its_own_result(llm, tmp_path):
    truncated = Image.open(io.BytesIO(saved(Image.linear_gradient("L"))[:100]))
    bad_rows = [with_image(truncated), with_image(tmp_path / "gone"), [{"role": "user", "content": object()}], None]
    results = llm.chat([HELLO, *bad_rows, HELLO], GREEDY, raise_errors=False)
    assert [result.finished for result in results] == [True, False, False, False, False, True]
    assert "truncated" in results[1].error
    results = llm.generate([7, "a", None, float("nan")], GREEDY, raise_errors=False)
    assert [result.finished for result in results] == [False, True, False, False]
    with pytest.raises(FileNotFoundError, match="prompt 1"):
        llm.chat([HELLO, with_image(tmp_path / "gone")])


@pytest.mark.parametrize("error_type", [KeyboardInterrupt, RuntimeError])
def test_an_exception_carries_every_result_that_has_arrived(llm, monkeypatch, error_type):
    def fail_once_all_have_arrived(*arguments):
        monkeypatch.undo()
        wait_until(lambda: llm._engine._incoming.qsize() == 3)
        raise error_type

    params = SamplingParams(temperature=0, max_tokens=2, logprobs=0)
    expected = [result.outputs for result in llm.generate(list("abcd"), params)]
    monkeypatch.setattr(engine_client, "MAX_CHOICES_IN_FLIGHT", 4)
    monkeypatch.setattr(batch, "read_answer", fail_once_all_have_arrived)
    with pytest.raises(error_type, match="4 of 6 prompts were finished") as raised:
        llm.generate(list("abcdef"), params)
    assert [result.outputs for result in raised.value.results] == [*expected, [], []]
    assert [result.prompt for result in raised.value.results if not result.finished] == ["e", "f"]


def test_images_are_read_only_when_the_engine_has_room(llm, monkeypatch, tmp_path):
    class CountedPath:
        def __fspath__(self):
            reads.append(self)
            return str(tmp_path / "photo")

    reads = []
    (tmp_path / "photo").write_bytes(bytes(30_000))
    monkeypatch.setattr(engine_client, "MAX_BYTES_IN_FLIGHT", 100_000)
    with pytest.raises(ValueError, match="image"):  # the model takes none, so the first reply ends the batch
        llm.chat([with_image(CountedPath())] * 100)
    assert len(reads) == 3  # two in flight, and the next


def test_vllm_s_forms_of_prompts_and_parameters(llm):
    (expected,) = llm.generate("hello", GREEDY, lora_request=None)
    ids = expected.prompt_token_ids
    params = SamplingParams(**vars(GREEDY) | {"detokenize": False, "spaces_between_special_tokens": False})
    results = llm.generate(ids, params.clone())
    results += llm.generate([ids, np.array(ids), TokensPrompt(prompt_token_ids=ids, prompt="label")], params)
    assert token_ids(results) == token_ids([expected]) * 4
    assert [result.outputs[0].text for result in results] == [""] * 4


def test_a_chat_template_holds_for_its_call_alone(llm):
    (templated,) = llm.chat(HELLO, GREEDY, chat_template=QUESTION_TEMPLATE)
    assert templated.prompt_token_ids == llm.generate("Q: hello", GREEDY)[0].prompt_token_ids
    assert templated.prompt_token_ids != llm.chat(HELLO, GREEDY)[0].prompt_token_ids
    for invalid in ("{% for %}", "template.jinja"):
        with pytest.raises(ValueError, match="chat_template"):
            llm.chat(HELLO, chat_template=invalid)


@pytest.mark.expensive
def test_a_script_for_vllm_runs_and_its_seed_repeats_it_under_any_limit(packed_pair):
    def run_script(**limit):
        harmless = {"trust_remote_code": False, "dtype": "half", "gpu_memory_utilization": 0.9}
        options = {"seed": 0, "spec_tokens": 0, "threads": 1, "chat_template": QUESTION_TEMPLATE, **harmless, **limit}
        read_end, write_end = os.pipe()
        with open(write_end, "w") as config:
            config.write("override-generation-config: {temperature: 1.5, max_tokens: 6}")
        with open(read_end), pytest.warns(UserWarning, match="(?s)" + ".*".join(harmless)) as warned:
            llm = LLM(packed_pair.target, tokenizer=packed_pair.target, config=f"/dev/fd/{read_end}", **options)
        assert [warning.filename for warning in warned] == [__file__]
        with llm:
            params = llm.get_default_sampling_params()
            assert (params.temperature, params.max_tokens) == (1.5, 6)
            return [token_ids(llm.chat([HELLO] * 12, params)) for _ in range(2)]

    first_call, second_call = run_script(max_requests=2)
    assert first_call != second_call
    assert first_call[0] != first_call[1]
    assert run_script(max_requests_per_key=2) == [first_call, second_call]


def test_it_works_inside_a_running_event_loop_as_in_a_notebook_and_opens_no_port(llm):
    async def cell():
        return llm.chat([HELLO, HELLO], GREEDY)

    assert len(asyncio.run(cell())) == 2
    assert psutil.Process(llm._engine._child.pid).net_connections() == []


def test_keywords_become_options():
    options = {"tp": 2, "adaptive_depth": False, "invite": False, "worker": ["a", "b"], "speculative_config": {"k": 1}}
    expected = ["--tp=2", "--fixed-depth", "--worker=a", "--worker=b", '--speculative-config={"k": 1}']
    assert [word.replace("tensor-parallel-size", "tp") for word in to_arguments(options)] == expected


@pytest.mark.parametrize(
    ("options", "message"),
    [({"enable_lora": True}, "^No such option.*no adapters"), ({}, "no/such.gguf"), ({"port": 1}, "no HTTP")],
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
parts = ("", ".installation", ".installation.addons", ".files", ".files.user_folders")
assert imported == {"dspark", *("dspark.process" + part for part in parts)}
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


@pytest.mark.expensive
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
        (rank,) = psutil.Process(group._engine._child.pid).children()
        rank.kill()
        wait_until(lambda: group.generate("a", GREEDY, raise_errors=False)[0].outputs)
        assert token_ids(group.generate("a", GREEDY)) == expected
