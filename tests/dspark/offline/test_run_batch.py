"""`dspark run-batch` answers each id once, whatever its lines are like, and however often it is stopped."""

import json
import os
import socket
import subprocess
import sys
import threading
import time
import tracemalloc
from contextlib import closing, nullcontext, suppress
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer
from typer.testing import CliRunner

from dspark import LLM
from dspark.app.cli import app
from dspark.errors import UserError
from dspark.models import identity
from dspark.offline.run_batch import command, output_file, server_client
from dspark.offline.run_batch.input_file import BatchLine, open_input
from dspark.offline.run_batch.job import BatchFileJob
from dspark.offline.run_batch.output_file import OutputFile
from dspark.process import http_client
from dspark_spark.http.settings import fingerprint
from tests.e2e.embeddings.models import write_bert
from tests.support.processes import wait_until


class EchoHandler(BaseHTTPRequestHandler):
    """Answers with the request's body, after the statuses that the server has queued. None drops the connection."""

    def do_GET(self):
        self._answer(self.server.health_status if self.path == "/health" else 200, {"data": []})

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/tokenize" or body == {"prompt": "a", "max_tokens": 1}:  # the client asks for the model
            self._answer(self.server.probe_status, {"system_fingerprint": self.server.fingerprint}, body)
            return
        self.server.paths.append(self.path)
        self.server.received.append(body)
        if self.server.next_identities:
            self.server.identities[None] = self.server.next_identities.pop(0)
        body = body | self.server.further_fields
        if self.server.models:
            body = body | {"model": self.server.models.pop(0)}
        status = self.server.statuses.pop(0) if self.server.statuses else body.get("status", 200)
        if status is not None:
            self._answer(status, body if status == 200 else {"error": {"message": "refused", "code": "no"}}, body)

    def _answer(self, status, body, request=None):
        is_allowed = self.headers.get("Authorization") == self.server.authorization
        self.send_response(status if is_allowed else 401)
        identities = self.server.identities
        if text := identities.get((request or {}).get("model"), identities.get(None)):
            self.send_header(identity.HEADER, text)
        if status == 429 and self.server.retry_after:
            self.send_header("Retry-After", self.server.retry_after)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *arguments):
        pass


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(server_client, "FIRST_RETRY_DELAY_S", 0.001)
    with ThreadingHTTPServer(("127.0.0.1", 0), EchoHandler) as echo:
        echo.received = []
        echo.statuses = []
        echo.models = []
        echo.paths = []
        echo.identities = {}
        echo.next_identities = []
        echo.further_fields = {}
        echo.fingerprint = None
        echo.probe_status = 200
        echo.health_status = 200
        echo.authorization = None
        echo.retry_after = None
        threading.Thread(target=echo.serve_forever, args=(0.01,), daemon=True).start()
        yield echo
        echo.shutdown()


@pytest.fixture
def output(tmp_path):
    return tmp_path / "out.jsonl"


@pytest.fixture
def run(server, tmp_path, output):
    def run_batch(*lines, encoding="utf-8", line_end="\n", **environment):
        source = tmp_path / "in.jsonl"
        source.write_bytes(line_end.join(lines).encode(encoding, "surrogateescape"))
        arguments = ["-i", str(source), "-o", str(output), "--url", f"127.0.0.1:{server.server_port}"]
        return CliRunner().invoke(app, ["run-batch", *arguments], env=environment, catch_exceptions=False).exit_code

    return run_batch


def make_line(custom_id, url="/v1/completions", **body):
    return json.dumps({"custom_id": custom_id, "method": "POST", "url": url, "body": body}, ensure_ascii=False)


def read_replies(path):
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def read_ids(path):
    return sorted(reply["custom_id"] for reply in read_replies(path))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r", "\n\n"])
def test_a_file_is_read_as_any_editor_saves_it(run, output, encoding, line_end):
    lines = [make_line(number, prompt="é\u2028", stream=True) for number in range(2)]
    assert run(*lines, encoding=encoding, line_end=line_end) == 0
    assert [reply["response"]["body"] for reply in read_replies(output)] == 2 * [{"prompt": "é\u2028"}]


@pytest.mark.parametrize(
    ("bad_line", "custom_id", "message"),
    [
        ('{"custom_id": "b", ', None, "line 2: it is not valid JSON"),
        ("[" * 200_000, None, "line 2: it is n"),
        ("[1]", None, "line 2: it is not a JSON object"),
        ('{"url": "/tokenize", "body": {}}', None, "line 2: custom_id: give"),
        (make_line("a"), None, "line 2: custom_id: an earlier line has 'a'"),
        (make_line("b", url="http://host/v1/completions"), "b", "line 2: url:"),
        (make_line("b").replace("POST", "GET"), "b", "line 2: method:"),
        (make_line("b").replace("{}", '"hello"'), "b", "line 2: body:"),
        (make_line("b", prompt="caf\udce9"), "b", "line 2: it has bytes that are not UTF-8"),
        (make_line("b", status=400), "b", "refused"),
    ],
    ids=range(10),
)
def test_a_bad_line_gets_one_error_and_the_others_go_on(run, server, output, bad_line, custom_id, message):
    for _ in range(2):
        assert run(make_line("a"), bad_line, make_line("c")) == 1
        (failed,) = [reply for reply in read_replies(output) if reply["error"]]
        assert failed["custom_id"] == custom_id
        assert failed["error"]["message"].startswith(message)
    assert run(make_line("a"), make_line("b"), make_line("c")) == 0
    assert read_ids(output) == ["a", "b", "c"]
    assert server.received.count({}) == 3


@pytest.mark.parametrize("kept_bytes", [1, 20, 90, -1])
def test_half_a_last_line_is_answered_again(run, server, output, kept_bytes):
    lines = [make_line(name) for name in "abc"]
    run(*lines)
    first, second, _ = output.read_bytes().splitlines(keepends=True)
    output.write_bytes(first + second[:kept_bytes])
    assert run(*lines) == 0
    assert read_ids(output) == ["a", "b", "c"]
    assert len(server.received) == (4 if kept_bytes == -1 else 5)


@pytest.mark.parametrize(
    "content", ["my notes", make_line("a") + "\n", '{"id": 1}', '{"custom_id": "a", "response": null}']
)
def test_a_file_that_is_no_output_stays_as_it_is(run, output, content):
    output.write_text(content)
    with pytest.raises(UserError, match="line 1 is no reply"):
        run(make_line("a"))
    assert output.read_text() == content


def test_the_reply_to_another_request_of_the_same_id_is_not_taken(run):
    run(make_line("a", prompt="one"))
    with pytest.raises(UserError, match="another request with the custom_id 'a'"):
        run(make_line("a", prompt="two"))


def test_the_replies_of_another_config_are_not_taken(server, tmp_path, output, monkeypatch):
    server.identities[None] = "weights=a"
    client = server_client.ServerClient(f"127.0.0.1:{server.server_port}", None)
    monkeypatch.setattr(command, "_start_engine", lambda model, config: nullcontext(client))
    source, config = tmp_path / "in.jsonl", tmp_path / "config.yaml"
    source.write_text(make_line("a"))

    def run_with(model, options):
        config.write_text(options)
        command.run_batch(source, output, model, config)

    for model in ("first", "first, moved to another folder"):
        with pytest.raises(typer.Exit) as ending:
            run_with(model, "quantization: none")
        assert ending.value.exit_code == 0
    with pytest.raises(UserError, match="of another --config"):
        run_with("first", "quantization: int8")
    assert len(server.received) == 1
    source.write_text(make_line("a") + "\n" + make_line("b"))
    with pytest.raises(typer.Exit):
        command.run_batch(source, output, url=f"127.0.0.1:{server.server_port}")
    assert read_ids(output) == ["a", "b"]


@pytest.mark.parametrize("fields", [{}, {"model": "named"}], ids=["no name", "a name"])
@pytest.mark.parametrize("next_ids", ["a", "ab"], ids=["whole", "half done"])
def test_a_run_sends_nothing_to_another_model_than_the_outputs(run, server, output, fields, next_ids):
    server.identities[None] = "weights=a,tokenizer=a"
    assert run(make_line("a", **fields)) == 0
    saved = output.read_bytes()
    server.identities[None] = "weights=a,tokenizer=b"
    with pytest.raises(UserError, match="their tokenizers differ"):
        run(*(make_line(name, **fields) for name in next_ids))
    assert output.read_bytes() == saved
    assert len(server.received) == 1


def test_a_model_that_changes_during_a_run_gets_no_reply_stored(run, server, output, monkeypatch):
    monkeypatch.setattr(server_client, "has_room", lambda in_flight, request: False)
    server.next_identities += ["weights=a", "weights=b"]
    with pytest.raises(UserError, match="their weights differ"):
        run(make_line("a"), make_line("b"))
    assert read_ids(output) == ["a"]


@pytest.mark.parametrize("probe_status", [200, 404])
@pytest.mark.parametrize(("first", "second"), [("weights=a", ""), ("", "weights=a")])
def test_replies_with_and_without_an_identity_are_not_mixed(run, server, output, first, second, probe_status):
    server.identities[None] = first
    assert run(make_line("a")) == 0
    server.identities[None] = second
    server.probe_status = probe_status
    with pytest.raises(UserError, match="cannot be shown to be from the model"):
        run(make_line("a"), make_line("b"))
    assert read_ids(output) == ["a"]


@pytest.mark.parametrize("is_same_model", [True, False])
@pytest.mark.parametrize("field", ["system_fingerprint", "data"])
def test_a_reply_without_an_identity_is_told_by_its_fingerprint_or_vectors(run, server, output, field, is_same_model):
    stored_value = {"system_fingerprint": "dspark-0.10.0-aaa", "data": [0.5]}[field]
    server.further_fields = {field: stored_value}
    assert run(make_line("a")) == 0
    server.identities[None] = "weights=a"
    model = identity.ModelIdentity.parse("weights=a")
    server.fingerprint = fingerprint("0.11.0", model, "aaa" if is_same_model else "bbb")
    server.further_fields = {"data": [0.5 if is_same_model else 0.25]}
    with nullcontext() if is_same_model else pytest.raises(UserError, match="cannot be shown"):
        run(make_line("a"), make_line("b"))
    assert read_ids(output) == (["a", "b"] if is_same_model else ["a"])


@pytest.mark.parametrize("custom_id", ["a", "another"])
def test_another_programs_replies_are_neither_taken_nor_changed(run, output, custom_id):
    response = {"status_code": 200, "body": {}}
    content = json.dumps({"id": "vllm-1", "custom_id": custom_id, "response": response, "error": None})
    output.write_text(content)
    with pytest.raises(UserError, match="line 1 is another program's reply"):
        run(make_line("a"))
    assert output.read_text() == content


@pytest.mark.parametrize("line_end", ["\r", "\r\n", "\u2028", " ", ""])
@pytest.mark.parametrize("saved_ids", ["a", "ab"])
def test_no_line_end_erases_a_reply(run, server, output, line_end, saved_ids):
    run(*map(make_line, saved_ids))
    saved = output.read_bytes().replace(b"\n", line_end.encode())
    output.write_bytes(saved)
    with suppress(UserError):
        run(*map(make_line, "abc"))
    assert output.read_bytes().startswith(saved)
    if "\r" in line_end:
        assert read_ids(output) == ["a", "b", "c"]
        assert len(server.received) == 3


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_carriage_return_within_a_line_is_a_space(run, output, encoding):
    assert run(make_line("a").replace(", ", ",\r"), make_line("b"), encoding=encoding) == 0
    assert read_ids(output) == ["a", "b"]


@pytest.mark.parametrize(
    ("url", "path"),
    [
        ("/chat/completions", "/v1/chat/completions"),
        ("embeddings", "/v1/embeddings"),
        ("v1/rerank", "/v1/rerank"),
        ("infill", "/infill"),
    ],
)
def test_a_url_may_lack_its_version_or_first_slash(run, server, url, path):
    assert run(make_line("a", url)) == 0
    assert server.paths == [path]


def test_an_option_of_the_server_is_sent_to_the_config():
    result = CliRunner().invoke(app, ["run-batch", "-i", "in", "-o", "out", "--max-model-len", "256"])
    assert result.exit_code == 2
    assert "`max-context: VALUE` into a --config file" in " ".join(result.output.split())


@pytest.mark.parametrize("is_resumed", [True, False])
def test_lines_that_name_no_model_are_all_answered_by_the_same(run, server, output, is_resumed):
    lines = [make_line(name) for name in "ab"]
    server.models += ["first", "other"]
    if is_resumed:
        assert run(lines[0]) == 0
    with pytest.raises(UserError, match=r"has replies of the model '(first|other)', but '(first|other)' now answers"):
        run(*lines)
    (kept,) = read_replies(output)
    server.models.append(kept["response"]["body"]["model"])
    assert run(*lines) == 0
    assert read_ids(output) == ["a", "b"]


def test_lines_may_name_different_models(run, server):
    server.identities = {"first": "weights=a", "other": "weights=b"}
    lines = [make_line("a", model="first"), make_line("b", model="other")]
    assert run(lines[0]) == 0
    assert run(*lines) == 0


def test_a_dash_is_not_taken_as_the_name_of_the_output(server, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("in.jsonl").write_text(make_line("a"))
    with pytest.raises(UserError, match="name a file"):
        command.run_batch(Path("in.jsonl"), Path("-"), url=f"127.0.0.1:{server.server_port}")
    assert not Path("-").exists()


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_run_ends_when_its_output_is_taken_away(tmp_path, output, is_replaced):
    with closing(OutputFile(output)) as replies:
        output.rename(tmp_path / "backup")
        if is_replaced:
            output.touch()
        with pytest.raises(UserError, match="moved, deleted or replaced"):
            replies.append_problem(BatchLine(1, "a", problem="wrong"))


def test_the_errors_of_another_input_stay(run, output):
    run(make_line("a", status=400))
    assert run(make_line("b")) == 0
    assert read_ids(output) == ["a", "b"]


def test_a_second_run_on_the_same_output_is_refused(run, output):
    with closing(OutputFile(output)), pytest.raises(UserError, match="another `dspark run-batch`"):
        run(make_line("a"))


def test_a_file_without_any_request_is_refused(run, output):
    with pytest.raises(UserError, match="Write each request on one line"):
        run(json.dumps([json.loads(make_line("a"))], indent=2))
    assert not output.exists()


def test_a_busy_server_is_asked_again_for_a_while(run, server, output, monkeypatch):
    server.statuses += [503, 429, 502]
    assert run(make_line("a")) == 0
    monkeypatch.setattr(server_client, "MAX_OUTAGE_S", 0.0)
    with pytest.raises(UserError, match="has answered no request"):
        run(make_line("a"), make_line("b", status=503))
    assert read_ids(output) == ["a"]


@pytest.mark.parametrize(
    ("header", "wait_s"), [("30", 30), (formatdate(1090, usegmt=True), 90), ("-5", 0.001), ("soon", 0.001)]
)
def test_a_line_is_not_sent_again_before_its_retry_after(run, server, monkeypatch, header, wait_s):
    waits_s = []
    clock = SimpleNamespace(sleep=waits_s.append, time=lambda: 1000, monotonic=time.monotonic)
    monkeypatch.setattr(server_client, "time", clock)
    server.retry_after = header
    server.statuses += [429]
    assert run(make_line("a")) == 0
    assert waits_s == [wait_s]


def test_a_retry_after_of_a_day_ends_the_run(run, server):
    server.retry_after = "86400"
    with pytest.raises(UserError, match="asks to wait 86400 s"):
        run(make_line("a", status=429))


@pytest.mark.parametrize("max_threads", [0, 1])
def test_a_limit_on_threads_lowers_the_requests_in_flight(run, output, monkeypatch, max_threads):
    start = threading.Thread.start

    def start_within_limit(thread):
        if thread.name == "dspark-batch" and len(thread._target.__self__.in_flight) >= max_threads:
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_within_limit)
    lines = [make_line(name) for name in "abcdefg"]
    if max_threads:
        assert run(*lines) == 0
        assert read_ids(output) == list("abcdefg")
    else:
        with pytest.raises(UserError, match="no memory is left"):
            run(*lines)


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="the system has other socket options")
def test_a_request_notices_a_lost_host_within_two_minutes(server):
    url = f"http://127.0.0.1:{server.server_port}/health"
    with http_client.request(url, timeout_s=server_client.REPLY_TIMEOUT_S) as answer:
        connection = answer.fp.raw._sock
        idle_s, interval_s, probes = (
            connection.getsockopt(socket.IPPROTO_TCP, option)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        )
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert idle_s + probes * interval_s < 120
        assert connection.gettimeout() == server_client.REPLY_TIMEOUT_S


@pytest.mark.parametrize("status", [502, 504, None])
def test_a_line_that_always_fails_on_a_healthy_server_gets_its_error(run, server, output, monkeypatch, status):
    monkeypatch.setattr(server_client, "MAX_OUTAGE_S", 20.0)
    assert run(make_line("a", status=status), make_line("b")) == 1
    assert {reply["custom_id"]: bool(reply["error"]) for reply in read_replies(output)} == {"a": True, "b": False}
    assert len(server.received) == 4


def test_an_answer_that_is_a_bare_list_is_stored_and_not_sent_again(run, server, output, monkeypatch):
    ranked = [{"index": 0, "score": 0.5}]
    answer = EchoHandler._answer

    def answer_as_tei(handler, status, body, request=None):
        answer(handler, status, ranked if "texts" in body else body, request)

    monkeypatch.setattr(EchoHandler, "_answer", answer_as_tei)
    for _ in range(2):
        assert run(make_line("a", "/rerank", query="q", texts=["d"])) == 0
    assert [reply["response"]["body"] for reply in read_replies(output)] == [ranked]
    assert server.paths == ["/rerank"]


def test_an_outage_fails_no_line(run, server):
    server.health_status = 502
    server.statuses += [502, None, 504, None, 502]
    assert run(make_line("a")) == 0


def test_the_input_is_refused_as_the_output(run, tmp_path, output):
    output.symlink_to(tmp_path / "in.jsonl")
    line = json.dumps(json.loads(make_line("a")) | {"response": None, "error": None})
    with pytest.raises(UserError, match="is the input"):
        run(line)
    assert output.read_text() == line


def test_a_second_run_is_refused_while_the_first_replaces_the_output(run, output, monkeypatch):
    def replace(*names, real_replace=os.replace):
        with pytest.raises(UserError, match="another `dspark run-batch`"):
            OutputFile(output)
        real_replace(*names)

    run(make_line("a", status=400))
    monkeypatch.setattr(os, "replace", replace)
    assert run(make_line("a")) == 0


def test_a_file_that_was_replaced_before_its_lock_is_not_written(output, monkeypatch):
    def lock_after_replacement(descriptor):
        output.with_name("new").touch()
        output.with_name("new").replace(output)
        return True

    monkeypatch.setattr(output_file, "try_lock", lock_after_replacement)
    with pytest.raises(UserError, match="another `dspark run-batch`"):
        OutputFile(output)


def test_replies_survive_in_an_output_that_is_named_by_its_descriptor(run, server, tmp_path, output):
    run(make_line("a", status=400))
    source = tmp_path / "in.jsonl"
    source.write_text(make_line("a"))
    with output.open("ab") as redirected:
        arguments = [
            "-i",
            str(source),
            "-o",
            f"/dev/fd/{redirected.fileno()}",
            "--url",
            f"127.0.0.1:{server.server_port}",
        ]
        assert CliRunner().invoke(app, ["run-batch", *arguments]).exit_code == 0
    assert read_ids(output) == ["a"]


def test_a_wrong_key_fails_no_line(run, server, output):
    server.authorization = "Bearer right"
    with pytest.raises(UserError, match="does not know this API key"):
        run(make_line("a"), DSPARK_API_KEY="wrong")
    assert read_replies(output) == []
    assert run(make_line("a"), DSPARK_API_KEY="right") == 0


def test_only_the_ids_of_a_batch_take_memory(tmp_path):
    class InstantClient:
        def exchange(self, requests, on_reply):
            for key, _ in requests:
                on_reply(key, server_client.InProcessReply(200, {"text": "x" * 2000}, ""))

    def measure_peak_bytes(line_count):
        source = tmp_path / "in.jsonl"
        source.write_text("\n".join(make_line(f"id-{number}", prompt="x" * 2000) for number in range(line_count)))
        tracemalloc.start()
        for _ in range(2):
            with open_input(source) as lines, closing(OutputFile(tmp_path / f"{line_count}.jsonl")) as replies:
                BatchFileJob(lines, replies).run(InstantClient())
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return peak_bytes

    assert measure_peak_bytes(1000) - measure_peak_bytes(100) < 900 * 600


@pytest.mark.system
def test_a_batch_that_is_killed_twice_ends_with_each_id_once(packed_pair, tmp_path, output):
    messages = [{"role": "user", "content": "hello"}]
    routes = [
        ("/v1/completions", {"prompt": "hello", "max_tokens": 4}),
        ("/v1/chat/completions", {"messages": messages, "max_tokens": 4, "stream": True}),
        ("/v1/messages", {"messages": messages, "max_tokens": 4}),
        ("/v1/responses", {"input": "hello", "max_output_tokens": 4}),
        ("/tokenize", {"prompt": "hello"}),
        ("/v1/decisions", {"input": "hello", "questions": [{"name": "a", "type": "predicate", "instructions": "Hi?"}]}),
        ("/v1/systemone", {"state": "hello", "questions": {"a": {"type": "noul", "instructions": "Hi?"}}}),
    ]
    source = tmp_path / "in.jsonl"
    source.write_text("\n".join(make_line(number, url, **body) for number, (url, body) in enumerate(80 * routes)))
    config = tmp_path / "config.yaml"
    server_options = "api-key-file: ./missing\nallowed-host: llm.example.org\nrequests-per-minute: 1\ndetach: true\n"
    server_options += "replica-ram-bytes: 1000000000\n"  # a replica would serve a port, and not the pipes
    config.write_text(f"threads: 1\nnum-speculative-tokens: 0\n{server_options}")
    command = [sys.executable, "-P", "-m", "dspark.cli", "run-batch", "-i", source, "-o", output]
    command += ["--model", packed_pair.target, "--config", config]
    output.touch()
    for line_count in (50, 250):
        with subprocess.Popen(command) as process:
            wait_until(lambda count=line_count: output.read_bytes().count(b"\n") >= count)
            process.kill()
    saved = output.read_bytes().rpartition(b"\n")[0]
    subprocess.run(command, check=True)
    assert output.read_bytes().startswith(saved)
    assert read_ids(output) == list(range(560))


@pytest.mark.system
def test_an_embedding_model_answers_a_batch_but_is_no_llm(tmp_path, output):
    model = write_bert(tmp_path / "bert.gguf")
    source = tmp_path / "in.jsonl"
    source.write_text(make_line("a", "/v1/embeddings", input=["a", "b"], model=str(model)))
    result = CliRunner().invoke(app, ["run-batch", "-i", str(source), "-o", str(output), "--model", str(model)])
    assert result.exit_code == 0, result.output
    assert len(read_replies(output)[0]["response"]["body"]["data"]) == 2
    assert "weights=" in read_replies(output)[0]["model_identity"]
    with pytest.raises(ValueError, match="generates no text"):
        LLM(model)
