"""`dspark chat`: the answer, the acceptance under it, and one clear line when something is wrong."""

import io
import json
import os
import re
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from copy import replace
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from rich.console import Console
from typer.testing import CliRunner

from dspark.app.chat import piped_text, session
from dspark.app.chat.answer import ChatAnswer, verdict
from dspark.app.chat.client import ChatClient
from dspark.app.chat.conversation import ChatOptions, TerminalChat
from dspark.app.chat.history import ChatHistory, HistoryTurn, UserQuestion
from dspark.app.chat.slash_commands import handle_input
from dspark.app.chat.timing import AnswerTiming
from dspark.app.cli import app
from dspark.app.serving.endpoints import ready_lines
from dspark.errors import UserError
from dspark.startup.settings import HttpOptions
from tests.conftest import RunningEndpoint
from tests.support.image_files import data_url, plain_file

pytestmark = pytest.mark.system


def options(url: str, prompt: str | None = "hi", **changes: object) -> ChatOptions:
    values: dict[str, object] = {"temperature": 0.0, "max_tokens": 24, "system": None, "prompt": prompt, **changes}
    return ChatOptions(url, **values)  # type: ignore[arg-type]


def test_one_question_prints_the_answer_and_the_acceptance(
    tiny_endpoint: RunningEndpoint, capsys: pytest.CaptureFixture[str]
) -> None:
    assert session.run(options(tiny_endpoint.url)) == 0
    answer, notes = capsys.readouterr()
    assert answer.strip()
    assert "tokens/s" not in answer
    assert re.search(r"\d tokens/s, \d+ of \d+ draft tokens accepted", notes)


def test_accepted_text_is_green_and_the_conversation_is_kept(tiny_endpoint: RunningEndpoint) -> None:
    console = Console(file=io.StringIO(), force_terminal=True, color_system="standard", highlight=False)
    conversation = TerminalChat(options(tiny_endpoint.url, max_tokens=40), console, console)
    conversation.ask("hello")
    shown = console.file.getvalue()  # type: ignore[attr-defined]
    assert "\x1b[32m" in shown
    assert [m["role"] for m in conversation.history.as_messages()] == ["user", "assistant"]
    assert conversation.history.turns[0].answer
    conversation.ask("again")
    assert len(conversation.history.as_messages()) == 4


def test_a_pipe_gets_the_text_as_it_was_written_but_for_control_characters(monkeypatch):
    text = "# The sky is **blue** because of Rayleigh scattering.\n```\n\tx = a + b + c + d + e + f\n```\x1b[2J"
    events = ({"choices": [{"delta": {"content": piece}}]} for piece in re.findall(r"\s*\S{1,4}", text))
    monkeypatch.setattr(ChatClient, "stream", lambda self, fields: events)
    console = Console(file=io.StringIO(), width=24)
    conversation = TerminalChat(options(""), console, console)
    conversation.ask("why?")
    assert console.file.getvalue().startswith(text.replace("\x1b", "␛") + "\n0 tokens")
    assert conversation.history.turns[0].answer == text


def test_reasoning_stands_apart_and_counts_in_a_comparison(monkeypatch):
    thoughts = iter(("Hm, so", "Other\n"))

    def stream(self, fields):
        deltas = ({"reasoning": next(thoughts)}, {"content": "Ye"}, {"content": "s."})
        return ({"choices": [{"delta": delta}]} for delta in deltas)

    monkeypatch.setattr(ChatClient, "stream", stream)
    console = Console(file=io.StringIO(), width=200)
    TerminalChat(options(""), console, console).compare("why?")
    assert re.search("Hm, so\n\nYes.\n.*Other\n\nYes.\n.*the texts differ", console.file.getvalue(), re.DOTALL)


def test_an_answer_goes_on_past_the_end_of_a_real_servers_context(tiny_endpoint, capsys):
    conversation = TerminalChat(replace(options(tiny_endpoint.url, max_tokens=48), prompt=None), Console(), Console())
    conversation.history = ChatHistory(turns=(HistoryTurn(UserQuestion("x" * 220), "y"),))
    conversation.ask("hi")
    assert conversation.history.dropped_turns == 1
    assert conversation.last_answer.tokens == 48
    assert "cut off" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("lookup", "said", "compared"),
    [
        ({"verified": 15, "accepted": 8}, " (8 by prompt lookup)", "with prompt lookup alone"),
        ({"verified": 0, "accepted": 0}, "", "with them"),
        ({"verified": 10, "accepted": 7}, " (7 by prompt lookup)", "with them"),
        (None, "", "with them"),
    ],
)
def test_one_line_of_statistics_does_not_pass_prompt_lookup_off_as_a_workers_drafts(lookup, said, compared):
    drafted = ChatAnswer("a", timing=AnswerTiming(0.5, 1.0, 8))
    speculation = {"verified": 15, "accepted": 8, "from_copies": lookup}
    drafted.add_event({"choices": [], "usage": {"completion_tokens": 9}, "speculation": speculation})
    assert drafted.summary() == f"9 tokens, waited 0.5 s, 8.0 tokens/s, 8 of 15 draft tokens accepted{said}"
    assert f"1.0 s {compared}: 2.00 times as fast" in verdict(ChatAnswer("a", 9, AnswerTiming(0.5, 2.0, 8)), drafted)


def test_a_sampled_comparison_has_the_same_text(tiny_endpoint, capsys):
    assert session.run(options(tiny_endpoint.url, temperature=1.0, compare=True)) == 0
    shown, notes = (" ".join(text.split()) for text in capsys.readouterr())
    assert re.search("Without drafts: .* With drafts: .* The text is the same.$", shown)
    assert re.search("no drafts.* accepted", notes)


@pytest.mark.parametrize(
    ("text", "seconds", "verified", "said"),
    [
        ("a", 1.0, 5, "2.0 s without drafts, 1.0 s with them: 2.00 times as fast. The text is the same."),
        ("a", 2.05, 5, "about as fast"),
        ("a", 3.0, 5, "slower"),
        ("a", 0.0, 5, "too short to be timed"),
        ("a", 1.0, 0, "no drafts were used"),
        ("b", 1.0, 5, "the texts differ"),
    ],
)
def test_a_verdict_claims_only_what_happened(text, seconds, verified, said):
    after_loading = ChatAnswer("a", 9, AnswerTiming(wait_s=60.0, decode_s=2.0, decoded_tokens=8))
    assert said in verdict(after_loading, ChatAnswer(text, 9, AnswerTiming(0.1, seconds, 8), verified_drafts=verified))


class Canned(BaseHTTPRequestHandler):
    """Answers every request with the server's `reply`: (status, body)."""

    def do_GET(self) -> None:
        if self.path.endswith("/v1/models"):
            self._answer(*self.server.models)  # type: ignore[attr-defined]

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.asked.append((self.path, self.headers["Authorization"], body))
        self._answer(*self.server.reply)  # type: ignore[attr-defined]

    def _answer(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def canned() -> Iterator[HTTPServer]:
    server = HTTPServer(("127.0.0.1", 0), Canned)
    server.models = (200, b'{"data": [{"id": "m"}]}')  # type: ignore[attr-defined]
    server.asked, server.reply = [], (200, b"data: " + json.dumps(EVENT).encode() + b"\n\ndata: [DONE]\n\n")
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


EVENT = {"choices": [{"delta": {"content": "half an ans"}}]}


@pytest.mark.parametrize(
    ("models", "reply", "words"),
    [
        ((200, b'{"data": [{"id": "m"}]}'), (503, b'{"error": {"message": "engine is busy"}}'), "503: engine is busy"),
        ((401, b'{"error": {"message": "no key"}}'), (200, b""), "asks for an API key: give one with --api-key-file"),
        ((200, b'{"data": [{"id": "m"}]}'), (200, b"data: " + json.dumps(EVENT).encode()), "cut off"),
        ((500, b"\x1b[2J"), (200, b""), "500: ␛[2J"),
        ((200, b"<html>"), (200, b""), "does not answer like a dspark endpoint"),
        ((200, b'{"data": []}'), (200, b""), "has no model yet"),
        (
            (200, b'{"data": [{"id": "m"}]}'),
            (200, b"data: " + json.dumps(EVENT).encode() + b'\n\ndata: {"error": {"message": "engine failed"}}\n\n'),
            "engine failed",
        ),
    ],
)
def test_refusals_are_one_line_and_status_1(
    canned: HTTPServer,
    capsys: pytest.CaptureFixture[str],
    models: tuple[int, bytes],
    reply: tuple[int, bytes],
    words: str,
) -> None:
    canned.models, canned.reply = models, reply  # type: ignore[attr-defined]
    assert session.run(options(f"http://127.0.0.1:{canned.server_port}")) == 1
    shown = " ".join(capsys.readouterr().err.split())
    assert words in shown
    assert "Traceback" not in shown


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("http://127.0.0.1:9", "start it with `dspark serve`"),
        ("127.0.0.1:9", "give --url the address that `dspark status` shows"),
        ("http://127.0.0.1:port", "give the endpoint's base URL"),
    ],
)
def test_an_endpoint_that_is_not_there(capsys: pytest.CaptureFixture[str], url: str, words: str) -> None:
    assert session.run(options(url)) == 1
    assert words in " ".join(capsys.readouterr().err.split())


def typed(canned, lines, *words, path="", env=None, status=0):
    url = f"http://127.0.0.1:{canned.server_port}{path}"
    result = CliRunner().invoke(app, ["chat", "--url", url, *words], lines, env, catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result.output


def questions(canned):
    return [[message["content"] for message in body["messages"]] for *_, body in canned.asked]


def test_end_of_input_ends_the_chat(canned):
    assert "half an ans" in typed(canned, "first\n", "--system", "be brief")
    assert questions(canned) == [["be brief", "first"]]


@pytest.mark.parametrize("path", ["", "/", "/v1", "/v1/", "/v1/chat/completions", "/behind/v1"])
def test_a_clients_base_url_works_and_the_servers_defaults_hold(canned, path):
    typed(canned, "hi\n", path=path)
    ((route, key, body),) = canned.asked
    prefix = "/behind" if "behind" in path else ""
    assert (route, key) == (f"{prefix}/v1/chat/completions", None)
    assert {"temperature", "max_tokens", "seed"} & body.keys() == set()


def test_piped_text_joins_a_question_and_only_the_answer_is_output(canned):
    words = ["chat", "--url", f"127.0.0.1:{canned.server_port}", "Which", "word?"]
    result = CliRunner().invoke(app, words, "/new\r\nPELICAN\r\n".encode("utf-16"), {"FORCE_COLOR": "1"})
    assert (result.exit_code, result.stdout) == (0, "half an ans\n")
    assert questions(canned) == [["/new\nPELICAN\n\nWhich word?"]]


@pytest.mark.parametrize("kind", ["pipe", "socket"])
@pytest.mark.parametrize(("text", "is_closed"), [(b"text\n", True), (b"text\n", False), (b"", False), (b"", True)])
def test_prompt_is_refused_if_piped_text_would_be_lost(canned, monkeypatch, kind, text, is_closed):
    monkeypatch.setattr(piped_text, "_END_OF_PIPE_TIMEOUT_S", 30 if text or is_closed else 0.01)
    reading, writing = os.pipe() if kind == "pipe" else [end.detach() for end in socket.socketpair()]
    is_refused = bool(text) or (kind == "pipe" and not is_closed)
    with open(reading) as stdin, open(writing, "wb", buffering=0) as writer:
        monkeypatch.setattr(sys, "stdin", stdin)
        writer.write(text)
        if is_closed:
            writer.close()
        with pytest.raises(UserError, match="does not send piped text") if is_refused else nullcontext():
            app(["chat", "--url", f"127.0.0.1:{canned.server_port}", "--prompt", "hi"], standalone_mode=False)
    assert questions(canned) == ([] if is_refused else [["hi"]])


@pytest.mark.parametrize(
    ("words", "status"), [("hi", 3), ("hi --max-tokens 9", 3), ("hi --max-tokens 5", 0), ("--prompt hi", 3)]
)
def test_the_status_reports_a_limit_that_was_not_asked_for(canned, words, status):
    event = {"choices": [{"delta": {}, "finish_reason": "length"}], "usage": {"completion_tokens": 5}}
    canned.reply = (200, f"data: {json.dumps(event)}\n\ndata: [DONE]\n\n".encode())
    assert "limit" in typed(canned, "", *words.split(), status=status)


@pytest.mark.parametrize("path", ["./my cat.PNG", "'my cat.PNG'", r"my\ cat.PNG", "missing.png"])
def test_a_named_image_is_said_not_to_be_sent(canned, monkeypatch, tmp_path, path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my cat.PNG").touch()
    assert ("is not sent" in typed(canned, f"What is in {path}?\n")) == ("cat" in path)


def with_images(text, *urls):
    return [*({"type": "image_url", "image_url": {"url": url}} for url in urls), {"type": "text", "text": text}]


@pytest.fixture
def image_urls(monkeypatch, tmp_path):
    """The data URLs of the files `my cat.png` and `photo.png`. The latter is a JPEG in spite of its name."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my cat.png").write_bytes(cat := plain_file())
    (tmp_path / "photo.png").write_bytes(photo := plain_file(file_format="JPEG"))
    return data_url(cat), data_url(photo, "image/jpeg")


def test_images_go_with_the_first_question_and_stay_in_the_history(canned, image_urls):
    shown = typed(canned, "What is in photo.png?\nAnd now?\n", "--image", "my cat.png", "--image", "photo.png")
    first = with_images("What is in photo.png?", *image_urls)
    assert questions(canned) == [[first], [first, "half an ans", "And now?"]]
    assert "is not sent" not in shown


@pytest.mark.parametrize("path", ["my cat.png", "'my cat.png' ", r"my\ cat.png"])
def test_the_image_command_attaches_and_removes(canned, image_urls, path):
    typed(canned, f"/image photo.png\n/image\n/image {path}\nWhat?\n")
    assert questions(canned) == [[with_images("What?", image_urls[0])]]


@pytest.mark.parametrize("words", [["--image", "my cat.png", "photo.png"], ["--image=my cat.png", "photo.png"]])
def test_all_files_of_a_wildcard_are_sent(canned, image_urls, words):
    typed(canned, "", *words, "What differs?")
    assert questions(canned) == [[with_images("What differs?", *image_urls)]]


def test_each_named_image_that_the_model_cannot_see_gets_a_warning(canned, image_urls):
    both = "Compare ./photo.png with my cat.png\n"
    shown = typed(canned, f"{both}{both}/new\n{both}", "--image", "photo.png")
    assert shown.count("my cat.png is not sent") == 3
    assert shown.count("photo.png is not sent") == 1


@pytest.mark.parametrize(
    ("name", "dragged"),
    [
        ("com~apple (1) [a] & b.png", r"com\~apple\ \(1\)\ \[a\]\ \&\ b.png "),
        ("Bob's cat.png", r"'Bob'\''s cat.png'"),
        ("Bob's cat.png", "Bob's cat.png"),
        ("at 9.41\u202fAM.png", "at\\ 9.41\u202fAM.png"),
        ("café 1.png", "file://{folder}/caf%C3%A9%201.png"),
        (r"C:\my files\a.png", r'"C:\my files\a.png"'),
        (r"C:\my files\a.png", r"& 'C:\my files\a.png'"),
    ],
)
def test_a_dragged_file_is_found_in_a_question_and_after_the_command(canned, image_urls, tmp_path, name, dragged):
    (tmp_path / "photo.png").rename(tmp_path / name)
    dragged = dragged.format(folder=tmp_path)
    shown = typed(canned, f"What is {dragged}\n/new\n/image {dragged}\nWhat?\n")
    assert "is not sent" in " ".join(shown.split())
    assert questions(canned)[-1] == [with_images("What?", image_urls[1])]


def test_several_files_can_be_dragged_at_once(canned, image_urls):
    typed(canned, "/image my\\ cat.png photo.png\nWhat?\n")
    assert questions(canned) == [[with_images("What?", *image_urls)]]


def test_a_bad_file_does_not_end_the_chat(canned, image_urls):
    assert "missing.png cannot be read" in typed(canned, "/image missing.png\nhi\n", status=1)
    assert questions(canned) == [["hi"]]


@pytest.mark.parametrize("command", ["run", "chat"])
@pytest.mark.parametrize(("path", "problem"), [("missing.png", "cannot be read"), (__file__, "is not a PNG")])
def test_a_bad_file_is_refused_before_a_server_is_started_or_asked(command, path, problem):
    with pytest.raises(UserError, match=problem):
        CliRunner().invoke(app, [command, "--image", path, "What is this?"], catch_exceptions=False)


def test_three_ways_to_give_a_key(canned, tmp_path):
    (tmp_path / "keys").write_text(f"\ufeffsha256:{'0' * 64}\r\n\r\nthree # mine\r\n")
    typed(canned, "hi\n", "--api-key", "one")
    typed(canned, "hi\n", env={"DSPARK_API_KEY": "two"})
    typed(canned, "hi\n", "--api-key-file", str(tmp_path / "keys"))
    assert [key for _, key, _ in canned.asked] == ["Bearer one", "Bearer two", "Bearer three"]


def test_commands_are_not_sent_to_the_model(canned):
    shown = typed(canned, "/help\n/hlep\n \n/compare\n/usr/bin/x?\n//help\n/new\nagain\n/exit\nnever\n")
    assert questions(canned) == [["/usr/bin/x?"], ["/usr/bin/x?", "half an ans", "/help"], ["again"]]
    assert ("/compare [TEXT]" in shown, "no command /hlep" in shown, "no question yet" in shown) == (True, True, True)


def test_a_comparison_repeats_the_last_question_with_one_seed_and_no_shared_cache(canned):
    typed(canned, "hi\n/compare\nnext\n")
    assert questions(canned) == [["hi"], ["hi"], ["hi"], ["hi", "half an ans", "next"]]
    alone, drafted = (body for *_, body in canned.asked[1:3])
    assert {name for name in alone if alone[name] != drafted[name]} == {"dspark_speculate", "cache_salt"}
    assert (alone["dspark_speculate"], "seed" in alone) == (False, True)


def test_a_refused_question_ends_nothing_and_is_not_kept(canned):
    canned.reply = (400, b'{"error": {"message": "too long"}}')
    assert typed(canned, "one\ntwo\n", status=1).count("400: too long") == 2
    assert questions(canned) == [["one"], ["two"]]


def test_the_ready_lines_name_the_page_and_the_chat_first(monkeypatch):
    monkeypatch.setattr("shutil.which", lambda name: name)
    page, terminal, *_ = lines = ready_lines(HttpOptions(), "HuggingFaceTB/SmolLM2-360M-Instruct")
    assert (page.split()[1], "browser" in page, terminal.endswith(" dspark chat")) == (
        "http://127.0.0.1:8000",
        True,
        True,
    )
    assert max(map(len, lines)) < 80
    page, terminal, *_ = ready_lines(HttpOptions("::1", 81, api_key=["hush"], ui=False), "m")
    assert (page, terminal.partition("chat ")[2]) == ("ready: http://[::1]:81", "--url 'http://[::1]:81' --api-key KEY")


def test_the_server_is_asked_before_the_user(canned, monkeypatch, capsys):
    canned.models = (503, b"loading")
    monkeypatch.setattr("builtins.input", lambda *_: pytest.fail("the user typed a question in vain"))
    assert session.run(options(f"http://127.0.0.1:{canned.server_port}", prompt=None)) == 1
    assert "503: loading" in capsys.readouterr().err


def test_an_interrupted_answer_says_nothing_about_drafts(canned, monkeypatch, capsys):
    def interrupted(*_):
        yield EVENT
        raise KeyboardInterrupt

    monkeypatch.setattr(ChatClient, "stream", interrupted)
    assert session.run(options(f"http://127.0.0.1:{canned.server_port}")) == 130
    assert capsys.readouterr() == ("half an ans\n", "[stopped]\n")


def test_a_block_keeps_its_indentation_and_is_no_command(canned):
    conversation = TerminalChat(options(f"http://127.0.0.1:{canned.server_port}"), Console(), Console())
    for block in ("\n  a\n  b\n", "// a\nb", "/new\nb", "/compare a\nb"):
        handle_input(conversation, block)
    assert [asked[-1] for asked in questions(canned)] == ["  a\n  b", "// a\nb", "/new\nb", "a\nb", "a\nb"]


def test_in_a_terminal_a_pasted_block_is_one_question_and_only_ctrl_d_ends_the_chat(canned):
    termios, block = pytest.importorskip("termios"), "Fix this:\ndef f(x):\n\treturn x +"
    pasted = block.replace("\n", "\r")
    ours, its = os.openpty()

    def wait_for(pattern):
        seen = b""
        while not re.search(pattern, seen, re.DOTALL):
            assert select.select([ours], [], [], 60)[0], seen
            seen += os.read(ours, 4096)

    command = [sys.executable, "-m", "dspark.cli", "chat", "--url", f"http://127.0.0.1:{canned.server_port}"]
    environment = os.environ | {"TERM": "xterm", "PROMPT_TOOLKIT_NO_CPR": "1"}
    process = subprocess.Popen(command, stdin=its, stdout=its, stderr=its, env=environment)
    try:
        wait_for(b"commands.*>")
        # Without the marks of a paste and with them; then Alt+Enter, the arrow up, and Ctrl-C on a half-typed line.
        for keys in (pasted, f"\x1b[200~{pasted}\x1b[201~", "a\x1b\rb", "\x1b[A", "typo\x03c"):
            os.write(ours, f"{keys}\r".encode())
            wait_for(b"no drafts.*>")
        os.write(ours, b"\x03")
        wait_for(b"press Ctrl-D.*>")
        os.write(ours, b"\x04")
        assert process.wait(60) == 0
        assert termios.tcgetattr(its)[3] & termios.ECHO
    finally:
        process.kill()
        process.wait()
        os.close(ours)
        os.close(its)
    assert [asked[-1] for asked in questions(canned)] == [block, block, "a\nb", "a\nb", "c"]
