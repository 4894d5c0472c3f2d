"""Training on a log: the server's prompts and ends, its grammars, long prompts, and runs of earlier releases."""

import hashlib
import json
import math
import re
import sys
from copy import replace
from random import Random

import pytest
import torch
from safetensors.torch import load_file, save_file
from starlette.testclient import TestClient

from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
from dspark.drafters.draft_window import SlidingDraftWindow
from dspark.errors import UserError
from dspark.models.engines.on_torch.loading import load_target
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.random_models.tiny_pair import CHAT_TEMPLATE, drafter_config, write_target
from dspark.targets.source import open_target
from dspark.training import corpus_plan, prompt_file, run
from dspark.training.api_requests import CHAT, MESSAGES, RESPONSES, find_request
from dspark.training.corpus import CorpusWriter, read_progress, stored_settings, stored_taps
from dspark.training.dataset import Corpus, make_batch
from dspark.training.prompt_file import read_prompt_file
from dspark.training.report import write_report
from dspark.training.request_file import read_request_file
from dspark.training.served_answers import ServedChats
from dspark.training.writing_targets import PackedWriting, TorchWriting
from dspark_spark.engine.api import Delta
from dspark_spark.http import EndpointSettings, build_app
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.dspark.training.conftest import SETTINGS, no_head, quiet
from tests.dspark.training.tiny_run import options_for
from tests.support.tiny_variants import PACKABLE_SIZES

pytestmark = pytest.mark.system

QUESTION = {"role": "user", "content": "Weather?"}
SCHEMA = {"type": "object", "properties": {"city": {"enum": ["Oslo", "Rome"]}}, "required": ["city"]}
SCHEMA["additionalProperties"] = False
FUNCTION = {"name": "forecast", "parameters": SCHEMA}
CALL = {"name": "forecast", "arguments": '{"city": "Oslo"}'}
BODIES = {
    CHAT: {
        "tools": [{"type": "function", "function": FUNCTION}],
        "messages": [
            QUESTION,
            {"role": "assistant", "tool_calls": [{"id": "a", "type": "function", "function": CALL}]},
            {"role": "tool", "tool_call_id": "a", "content": "sleet"},
        ],
    },
    RESPONSES: {
        "instructions": "Be brief.",
        "text": {"verbosity": "low"},
        "tools": [{"type": "function", **FUNCTION}],
        "input": [
            QUESTION,
            {"type": "function_call", "call_id": "a", **CALL},
            {"type": "function_call_output", "call_id": "a", "output": "sleet"},
        ],
    },
    MESSAGES: {
        "max_tokens": 50,
        "tools": [{"name": "forecast", "input_schema": SCHEMA}],
        "messages": [
            QUESTION,
            {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "forecast", "input": {}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": "sleet"}]},
        ],
    },
}
REASONING_TEMPLATE = CHAT_TEMPLATE.replace(
    "<|assistant|>{% endif %}", "<|assistant|><think>{% if enable_thinking is false %}</think>{% endif %}{% endif %}"
)


def write_model(folder, template=CHAT_TEMPLATE, context=2048, **sizes):
    write_target(folder, seed=2, scale=0.06, max_position_embeddings=context, **PACKABLE_SIZES, **sizes)
    (folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": template, "eos_token": "<|end|>"}))
    return folder


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return open_target(str(write_model(tmp_path_factory.mktemp("target"), REASONING_TEMPLATE)))


@pytest.fixture(autouse=True)
def no_plots(monkeypatch):
    monkeypatch.setattr(run, "write_report", lambda path, log, config: path)


def write_log(folder, records):
    (folder / "log.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    return folder / "log.jsonl"


def write_corpus(source, folder, records, tokens, warn=print, model=None, **changes):
    """Return all answers that the target writes to these records."""
    settings = replace(SETTINGS, **{"max_prompt": 1500, "max_answer": 200, "rows": 2, **changes})
    tokenizer = source.tokenizer()
    file = read_prompt_file(write_log(folder, records), ServedChats(tokenizer, source.config), settings.max_prompt, 1)
    model = model or PackedTarget(source.config, dict(source.stored()))
    CorpusWriter(model, tokenizer, settings, folder / "corpus", file, warn=warn).run(tokens, quiet)
    corpus = Corpus(folder / "corpus", settings.tap_layers, no_head)
    return [*corpus.held_out, *corpus.training]


def questions(count=4, **fields):
    return [{"model": "m", "messages": [{"role": "user", "content": f"Q{n}"}], **fields} for n in range(count)]


def answer_text(source, answer):
    return source.tokenizer().decode(answer.tokens[answer.answer_start :].tolist())


class RecordingEngine:
    """Ends every request at once, and keeps its prompt."""

    model_name = "m"
    max_context = 2048

    def __init__(self, source):
        self.compile_grammar = ServedChats(source.tokenizer(), source.config)._jobs.engine.compile_grammar

    def is_alive(self):
        return True

    def describe(self):
        return {}

    async def generate(self, request):
        self.prompt = list(request.prompt_ids)
        yield Delta(finish_reason="stop")


@pytest.mark.parametrize("path", BODIES)
def test_a_request_gets_the_servers_prompt_in_a_log_and_in_a_batch_file(source, path):
    body = {"model": "m", "chat_template_kwargs": {"enable_thinking": False}, **BODIES[path]}
    engine = RecordingEngine(source)
    app = build_app(engine, source.tokenizer(), ServerMetrics(0), EndpointSettings())
    TestClient(app, base_url="http://localhost").post(path, json=body).raise_for_status()
    assert re.search("forecast.*sleet.*<think></think>$", source.tokenizer().decode(engine.prompt), re.DOTALL)
    chats = ServedChats(source.tokenizer(), source.config)
    batch_line = {"custom_id": "1", "method": "POST", "url": path, "body": body}
    for record in (body | {"stream": True, "took_ms": 5}, batch_line, {"custom_id": "1", "params": body}):
        request = find_request(record, 1)
        assert request.path == path
        assert chats.begin_answer(request, 10).prompt == engine.prompt == list(chats.encode_prompt(request))


def test_requests_are_repeats_only_if_they_ask_the_same(tmp_path):
    first = {"model": "m", "messages": [QUESTION]}
    logged_answer = {"model": "m", "messages": [QUESTION, {"role": "assistant", "content": "Sleet."}]}
    repeats = [first | {"user": "b", "temperature": 0}, logged_answer, {"prompt": "Weather?"}]
    others = [first | {"tools": [{"function": FUNCTION}]}, first | {"response_format": {"type": "json_object"}}]
    file = read_request_file(write_log(tmp_path, [first, *repeats, *others]), "--prompts")
    assert sorted(entry.line for entry in (*file.held_out, *file.others)) == [1, 5, 6]
    assert file.findings.describe_counts() == "; 3 repeated"


def test_what_only_earlier_releases_accepted_is_read_as_they_did_and_reported(tmp_path):
    with_image = [{"role": "user", "content": [{"type": "image_url"}, {"type": "text", "text": "a"}]}]
    with_tool = [{"from": "human", "value": "b"}, {"from": "observation", "value": "c"}]
    records = [{"model": "m", "messages": with_image}, {"conversations": with_tool}]
    file = read_request_file(write_log(tmp_path, records), "--prompts")
    assert {entry.turns for entry in (*file.held_out, *file.others)} == {("a",), ("b",)}
    assert re.fullmatch("; 1 read as plain conversations.*; 1 cut at a tool message", file.findings.describe_counts())
    assert re.match("line 1: .*images", file.findings.describe_problems()[0])


def test_answers_and_the_teacher_keep_to_the_requests_format(source, tmp_path):
    answer_format = {"type": "json_schema", "json_schema": {"name": "place", "schema": SCHEMA}}
    records = questions(response_format=answer_format, chat_template_kwargs={"enable_thinking": False})
    for answer in write_corpus(source, tmp_path, records, 100):
        assert json.loads(answer_text(source, answer))["city"] in ("Oslo", "Rome")
        assert answer.tokens[-1] in source.tokenizer().eos_ids
        assert answer.top_tokens().probabilities[-2, 0] > 0.3  # few tokens can close an object
    assert read_progress(tmp_path / "corpus").cut == 0


def test_a_required_call_follows_the_budget_of_reasoning(source, tmp_path):
    records = questions(tools=[{"function": FUNCTION}], tool_choice="required", thinking_token_budget=3)
    for answer in write_corpus(source, tmp_path, records, 200, max_answer=90):
        assert re.match(
            r'.{,12}</think>\s*<tool_call>\s*\{\s*"name":\s*"forecast"', answer_text(source, answer), re.DOTALL
        )


@pytest.mark.parametrize(
    ("fields", "length", "is_cut"),
    [({"max_tokens": 5}, 5, False), ({"stop": "aaa", "allowed_token_ids": [64]}, 3, False), ({}, 9, True)],
)
def test_an_answer_ends_as_its_request_says_or_is_counted_as_cut(source, tmp_path, fields, length, is_cut):
    records = questions(ignore_eos=True, chat_template_kwargs={"enable_thinking": False}, **fields)
    answers = write_corpus(source, tmp_path, records, 30, max_answer=9)
    assert {len(answer.tokens) - answer.answer_start for answer in answers} == {length}
    progress = read_progress(tmp_path / "corpus")
    assert progress.cut == (progress.sequences if is_cut else 0)


def test_the_token_that_closes_a_users_turn_ends_no_answer(tmp_path):
    source = open_target(str(write_model(tmp_path / "target", CHAT_TEMPLATE.replace("<|end|>", "a"))))
    answers = write_corpus(source, tmp_path, questions(allowed_token_ids=[64]), 30, max_answer=8)
    assert {answer_text(source, answer) for answer in answers} == {"a" * 8}


def test_a_request_whose_grammar_fails_is_named_and_costs_only_itself(source, tmp_path):
    plain = {"chat_template_kwargs": {"enable_thinking": False}}
    no_grammar = questions(1, guided_regex="(", **plain)
    dead_end = questions(1, guided_regex="ab", allowed_token_ids=[64], **plain)
    warnings = []
    write_corpus(source, tmp_path, [*questions(), *no_grammar, *dead_end], 100, warnings.append, max_answer=8)
    assert [warning[:7] for warning in warnings] == ["line 6:"]
    assert read_progress(tmp_path / "corpus").refused == 1
    report = read_log(source, tmp_path, [*questions(), *no_grammar]).report
    assert report[0] == "4 of 5 prompts are used; 1 refused for this target"
    assert report[1].startswith("line 5:")


def test_a_run_whose_answers_all_fail_ends_with_their_error(source, tmp_path):
    dead_ends = questions(guided_regex="ab", allowed_token_ids=[64], chat_template_kwargs={"enable_thinking": False})
    warnings = []
    with pytest.raises(UserError, match=r"no prompt is left.*allow no further token"):
        write_corpus(source, tmp_path, dead_ends, 100, warnings.append, max_answer=8)
    assert sorted(warning[:7] for warning in warnings) == [f"line {line}:" for line in range(1, 5)]


def test_a_request_that_keeps_failing_is_no_longer_repeated(source, tmp_path, monkeypatch):
    plain = {"chat_template_kwargs": {"enable_thinking": False}}
    dead_ends = questions(2, guided_regex="ab", allowed_token_ids=[64], **plain)
    lines = []
    begin_answer = ServedChats.begin_answer

    def note_line(chats, request, max_tokens):
        if max_tokens > 1:  # reading the file tries a first token
            lines.append(request.line)
        return begin_answer(chats, request, max_tokens)

    monkeypatch.setattr(ServedChats, "begin_answer", note_line)
    write_corpus(source, tmp_path, [*dead_ends, *questions()], 300, max_answer=4, rows=1)
    assert max(lines.count(1), lines.count(2)) == 3
    assert max(map(lines.count, range(3, 7))) > 10


def test_long_prompts_keep_the_taps_of_the_window_and_train_on_what_is_served(source, tmp_path, monkeypatch):
    monkeypatch.setattr("dspark.training.corpus.SAVE_EVERY_S", math.inf)  # one shard, also on a busy machine
    # They differ only within the gap, or only after it.
    texts = [f"{'x' * 100}{middle}{'y' * 1100}{end}" for middle in "ab" for end in ("", "z" * 70)]
    records = [{"model": "m", "ignore_eos": True, "messages": [{"role": "user", "content": text}]} for text in texts]
    answers = write_corpus(source, tmp_path, records, 600, rows=1, max_answer=150, window_tokens=128)
    assert len(answers) == 4
    window = SlidingDraftWindow.with_opening(128)
    model = PackedTarget(source.config, dict(source.stored()))
    generator = torch.Generator().manual_seed(0)
    for answer in answers:
        fed = [Segment(0, 0, answer.tokens[:-1].tolist())]
        result = model.forward(model.new_cache(1, 2048), fed, tap_layers=SETTINGS.tap_layers, logit_rows=())
        fresh = torch.tensor(result.taps).view(torch.bfloat16).float()
        assert len(answer.taps()) <= 128 + 150
        errors = (answer.taps() - fresh[answer.tapped_positions()]).abs()
        assert (errors.amax(1) <= 0.01 * fresh[answer.tapped_positions()].abs().amax(1)).all()
        anchors_seen = set()
        for _ in range(60):
            batch = make_batch([answer], 200, 3, generator)
            dropped = int(batch.dropped[0])
            anchors = (batch.anchors[0][batch.valid[0, :, 0]] + dropped).tolist()
            assert {window.count_dropped(anchor) for anchor in anchors} == {dropped}
            assert batch.block_tokens[0, : len(anchors), 0].tolist() == answer.tokens[anchors].tolist()
            served = torch.cat([fresh[: window.opening], fresh[window.first_kept_position(anchors[-1]) : anchors[-1]]])
            assert ((batch.taps[0] - served).abs().amax(1) <= 0.01 * served.abs().amax(1)).all()
            anchors_seen.update(anchors)
        assert len(anchors_seen) > 130
    shard = load_file(tmp_path / "corpus" / "shard-00000.safetensors")
    assert len(shard["tap_codes"]) == sum(len(answer.taps()) for answer in answers) - 3 * window.opening


@pytest.mark.parametrize("engine", [PackedWriting, TorchWriting])
def test_a_system_prompt_is_computed_once_for_all_rows(source, tmp_path, monkeypatch, engine):
    system_prompts = [{"role": "system", "content": letter * 300} for letter in "xy"]
    records = [
        {"model": "m", "ignore_eos": True, "messages": [system, {"role": "user", "content": f"Q{n}"}]}
        for n in range(4)
        for system in system_prompts
    ]
    prefilled_tokens = []
    read = engine.read

    def count_and_read(self, prompt):
        prefilled_tokens.extend(prompt.tokens)
        return read(self, prompt)

    monkeypatch.setattr(engine, "read", count_and_read)
    packed = PackedTarget(source.config, dict(source.stored()))
    model = packed if engine is PackedWriting else load_target(source, device="cpu", dtype=torch.float32)
    answers = write_corpus(source, tmp_path, records, 64, model=model, rows=8, max_answer=8)
    assert len(answers) == 8
    assert 2 * 300 < len(prefilled_tokens) < 3 * 300
    for answer in answers:
        fed = [Segment(0, 0, answer.tokens[:-1].tolist())]
        result = packed.forward(packed.new_cache(1, 2048), fed, tap_layers=SETTINGS.tap_layers, logit_rows=())
        fresh = torch.tensor(result.taps).view(torch.bfloat16).float()
        assert ((answer.taps() - fresh).abs().amax(1) <= 0.05 * fresh.abs().amax(1)).all()


def test_a_run_trains_on_prompts_of_16000_tokens_and_says_what_it_cut(tmp_path, capsys):
    target = write_model(tmp_path / "target", context=20_000, num_hidden_layers=2, num_attention_heads=2)
    system = {"role": "system", "content": "Rules. " * 2300}
    records = [{"ignore_eos": True, "messages": [system, {"role": "user", "content": f"Q{n}"}]} for n in range(4)]
    options = replace(options_for(target, tmp_path / "run"), taps="0")
    run.train(
        replace(options, prompts=write_log(tmp_path, [*records, 7]), tokens=60, blocks=320, rows=1, max_answer=20)
    )
    said = capsys.readouterr().err
    assert "4 of 5 prompts are used; 1 unreadable" in said
    assert "log.jsonl: line 5: 7 is no conversation" in said
    assert "3 of 3 answers were cut after 20 tokens (--max-answer)" in said
    compare = (
        f"dspark bench spec --target {target} --requests {tmp_path}/log.jsonl --drafter {options.output}/checkpoint"
    )
    assert said.splitlines()[-1] == f"measure it: {compare}"
    answer = Corpus(options.output / "corpus", (0,), no_head).training[0]
    assert answer.answer_start > 16_000 > 1024 + 20 >= len(answer.taps())
    assert DrafterCheckpoint(options.output / "checkpoint").config.reach == 1024


def plan(source, options):
    config = drafter_config(source.config)
    return corpus_plan.plan_corpus(options, source, config, lambda done, total: None)


def test_the_limit_of_an_answer_suits_the_model_and_the_prompts(source, written, tmp_path):
    options = options_for(tmp_path, tmp_path / "run")
    with_log = replace(options, prompts=write_log(tmp_path, questions()))
    assert plan(written.source, options)[0].max_answer == 192
    assert plan(written.source, with_log)[0].max_answer == 1024
    assert plan(source, options)[0].max_answer == plan(source, with_log)[0].max_answer == 4096
    assert plan(source, replace(options, max_answer=50))[0].max_answer == 50


def test_the_default_switches_of_the_template_apply_unless_a_request_has_its_own(source, tmp_path):
    records = [*questions(3), {"messages": [QUESTION], "chat_template_kwargs": {"enable_thinking": True}}]
    answers = write_corpus(source, tmp_path, records, 60, max_answer=8, template_kwargs='{"enable_thinking": false}')
    prompts = {source.tokenizer().decode(answer.tokens[: answer.answer_start].tolist()) for answer in answers}
    assert prompts == {"Weather?<think>", *(f"Q{n}<think></think>" for n in range(3))}


def test_a_resumed_run_keeps_its_switches_of_the_template(source, tmp_path, capsys):
    switches = '{"enable_thinking": false}'
    options = replace(options_for(source.path, tmp_path / "run"), tokens=30, blocks=320, rows=2, max_answer=8)
    options = replace(options, prompts=write_log(tmp_path, questions(12)))
    run.train(replace(options, default_chat_template_kwargs=switches))
    capsys.readouterr()
    run.train(replace(options, tokens=60))
    assert stored_settings(options.output / "corpus")["template_kwargs"] == switches
    assert "enable_thinking" in capsys.readouterr().err.splitlines()[-1]
    with pytest.raises(UserError, match=r"was begun with .*false.*leave the option out"):
        run.train(replace(options, default_chat_template_kwargs='{"enable_thinking": true}'))


def test_the_models_own_penalty_and_limit_apply_as_in_a_server(tmp_path):
    def write_answers(name, generation_config, **fields):
        target = write_model(tmp_path / name / "target")
        (target / "generation_config.json").write_text(json.dumps(generation_config))
        options = replace(options_for(target, tmp_path / name / "run"), greedy_share=1, rows=4, tokens=80, blocks=320)
        run.train(replace(options, prompts=write_log(tmp_path / name, questions(ignore_eos=True, **fields))))
        corpus = Corpus(options.output / "corpus", stored_taps(options.output / "corpus"), no_head)
        return sorted(answer.tokens.tolist() for answer in (*corpus.held_out, *corpus.training))

    by_default = write_answers("default", {"repetition_penalty": 2.0, "max_new_tokens": 20})
    assert by_default == write_answers("asked", {}, repetition_penalty=2.0, max_tokens=20)
    assert by_default != write_answers("none", {}, max_tokens=20)


def test_the_users_limit_wins_and_what_training_does_not_use_may_be_invalid(tmp_path):
    target = write_model(tmp_path / "target")
    config = {"temperature": 3.0, "presence_penalty": 9, "repetition_penalty": 1.1, "max_new_tokens": 10}
    (target / "generation_config.json").write_text(json.dumps(config))
    source = open_target(str(target))
    options = options_for(target, tmp_path / "run")
    assert plan(source, options)[0].generation_config == {"repetition_penalty": 1.1, "max_new_tokens": 10}
    assert plan(source, replace(options, max_answer=64))[0].generation_config == {"repetition_penalty": 1.1}
    (options.output / "corpus").mkdir(parents=True)
    (options.output / "corpus" / "corpus.json").write_text(json.dumps({"settings": {"max_answer": 192}}))
    assert plan(source, options)[0].generation_config == {}, "a run of an earlier release had none"


def test_the_token_ids_of_another_model_are_dropped_and_named(source, tmp_path):
    log = write_log(tmp_path, questions(logit_bias={"50256": -100}))
    file = read_prompt_file(log, ServedChats(source.tokenizer(), source.config), 100, 1)
    assert file.report[0] == "4 of 4 prompts are used; 4 read without their token ids"
    assert "logit_bias" not in next(file.script(0, Random())).body()


def test_one_prompt_with_many_options_is_refused_before_any_answer(source, tmp_path):
    log = write_log(tmp_path, [{"model": "m", "messages": [QUESTION], "stop": str(number)} for number in range(20)])
    with pytest.raises(UserError, match="the same prompt"):
        read_prompt_file(log, ServedChats(source.tokenizer(), source.config), 100, 1)


def read_log(source, folder, records, max_prompt=400):
    return read_prompt_file(write_log(folder, records), ServedChats(source.tokenizer(), source.config), max_prompt, 1)


def list_held_out(file):
    return [next(file.script(number, Random())) for number in range(file.distinct) if file.is_held_out(number)]


@pytest.mark.parametrize("usable_count", [0, 2])
@pytest.mark.parametrize(
    ("earlier_answer", "fields"),
    [("x" * 3000, {}), ("x" * 500, {}), ("x", {"structured_outputs": {"regex": "("}})],
    ids=["beyond-the-context", "beyond-the-limit", "bad-grammar"],
)
def test_records_that_are_useless_as_requests_are_read_as_conversations(
    source, tmp_path, earlier_answer, fields, usable_count
):
    records = questions(10)
    for record in records[usable_count:]:
        record |= fields
        record["messages"] += [{"role": "assistant", "content": earlier_answer}, {"role": "user", "content": "Why?"}]
    file = read_log(source, tmp_path, records)
    assert file.report[0].startswith(f"10 of 10 prompts are used; {10 - usable_count} read as plain conversations")
    assert len(list_held_out(file)) == 1


@pytest.mark.parametrize("history_field", ["messages", "input"])
@pytest.mark.parametrize("differing_part", ["system prompt", "last turn"])
def test_a_short_chat_stands_for_one_long_chat_with_its_opening(source, tmp_path, history_field, differing_part):
    greeting = {"role": "user", "content": "Hi"}
    histories = [[greeting], [{"role": "user", "content": "Hello"}]]
    for number in range(8):
        texts = {"system prompt": "Be brief.", "last turn": "Why?"} | {differing_part: f"Topic {number}"}
        system = {"role": "system", "content": texts["system prompt"]}
        long_answer = {"role": "assistant", "content": "x" * 500}
        histories.append([system, greeting, long_answer, {"role": "user", "content": texts["last turn"]}])
    file = read_log(source, tmp_path, [{"model": "m", history_field: history} for history in histories])
    assert file.report[0].startswith("9 of 10 prompts are used; 7 read as plain conversations")


def test_other_requests_are_held_out_if_the_last_turns_of_a_log_are_too_long(source, tmp_path):
    messages = []
    records = []
    for number in range(20):
        messages.append({"role": "user", "content": f"Step {number}." if number < 12 else "x" * 300})
        records.append({"model": "m", "messages": list(messages)})
        messages.append({"role": "assistant", "content": "Done."})
    file = read_log(source, tmp_path, records)
    assert file.report[0].startswith("12 of 20 prompts are used")
    assert {request.line for request in list_held_out(file)} == {11, 12}
    assert any("holds out others" in line for line in file.report)
    assert not file.holds_out_requests


@pytest.mark.parametrize("unusable_side", ["held_out", "others"])
def test_a_run_has_prompts_on_both_sides_whichever_are_unusable(source, tmp_path, monkeypatch, unusable_side):
    records = [{"input": f"Q{number}"} for number in range(20)]
    usual = read_request_file(write_log(tmp_path, records), "--prompts")
    too_long = json.dumps({"input": "x" * 500}).encode()
    unusable = [replace(entry, body_json=too_long) for entry in getattr(usual, unusable_side)]
    monkeypatch.setattr(prompt_file, "read_request_file", lambda *_: replace(usual, **{unusable_side: unusable}))
    file = read_log(source, tmp_path, records)
    assert 0 < len(list_held_out(file)) < file.distinct


def test_fewer_answers_are_written_at_once_where_the_memory_is_short(written, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(run, "free_memory", lambda device: 2_500_000)
    options = replace(options_for(written.target, tmp_path), tokens=100, blocks=320)
    run.train(options)
    rows = stored_settings(tmp_path / "corpus")["rows"]
    assert rows < options.rows
    assert f"--rows {rows}: the memory holds no more" in capsys.readouterr().err


def test_a_run_that_0_8_0_began_on_a_log_goes_on_with_its_prompts_and_limits(written, tmp_path, capsys):
    texts = [f"Q{n}" for n in range(12)]
    options = replace(options_for(written.target, tmp_path / "run"), tokens=60, blocks=320, rows=2)
    run.train(replace(options, prompts=write_log(tmp_path, texts), max_answer=192))
    # Make it a run of that release, whose digest covers the shuffled texts, and nothing else of a request.
    Random(options.seed).shuffle(texts)
    file = options.output / "corpus" / "corpus.json"
    state = json.loads(file.read_text())
    state["prompts"] = hashlib.sha256("".join(json.dumps(["", [text]]) for text in texts).encode()).hexdigest()
    state["settings"]["max_prompt"] = 1024
    for name in ("window_tokens", "template_kwargs", "needed_prompt"):
        del state["settings"][name]
    file.write_text(json.dumps(state))
    shard = options.output / "corpus" / "shard-00000.safetensors"
    save_file({name: tensor.clone() for name, tensor in load_file(shard).items() if name != "gaps"}, shard)
    log = write_log(tmp_path, questions(12, tools=[{"function": FUNCTION}]))
    more_tokens = state["progress"]["answer_tokens"] + 50
    run.train(replace(options, prompts=log, tokens=more_tokens, blocks=640))
    assert "12 prompts are used; an earlier release began this run" in capsys.readouterr().err
    assert read_progress(options.output / "corpus").answer_tokens >= more_tokens
    settings = stored_settings(options.output / "corpus")
    assert (settings["max_prompt"], settings["max_answer"], settings["window_tokens"]) == (1024, 192, None)


def test_a_run_without_the_add_on_for_plots_still_names_its_checkpoint(written, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(run, "write_report", write_report)
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    run.train(replace(options_for(written.target, tmp_path), tokens=100, blocks=320))
    assert re.search(r"checkpoint: .*dspark install plots.*\nserve it: .*\nmeasure it: ", capsys.readouterr().err)
