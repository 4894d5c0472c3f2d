"""What the terminal chat sends: the turns that fit, text files, the reasoning switch, sampling and the model."""

import os
import re
import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from rich.console import Console
from typer.testing import CliRunner

from dspark.app.chat import attachment_options, session, typed_paths
from dspark.app.chat.client import ChatClient, ChatError
from dspark.app.chat.conversation import ChatOptions, TerminalChat
from dspark.app.cli import app
from dspark.app.instances import registry
from dspark.errors import UserError
from tests.dspark.app.server_records import record_of_this_process
from tests.support.chat_server import running_chat_server

FOUR_TURNS = "q1\nq2\nq3\nq4\n"


@pytest.fixture
def server(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    with running_chat_server() as running:
        yield running


def test_a_full_context_drops_half_of_the_turns_at_once_and_keeps_the_system_prompt(server):
    server.max_context = 10
    notes = server.chat(FOUR_TURNS + "q5\nq6\n", "--system", "be brief").stderr
    assert server.last_prompt[0] == "be brief"
    assert [body["messages"][1]["content"] for body in server.accepted] == ["q1"] * 4 + ["q3"] * 2
    assert notes.count("The context is full") == notes.count("the first 2 turns") == 1


def test_a_question_that_cannot_fit_costs_no_turn(server):
    notes = server.chat(f"q1\n{'word ' * 1000}\nq2\n", status=1).stderr
    assert "too long by itself" in notes
    assert "The context is full" not in notes
    assert server.last_prompt == ["q1", "fine", "q2"]


def test_a_long_newest_turn_is_dropped_last(server):
    server.max_context = 14
    server.chat("q1\nq2\na b c d e f g h i\nq4\n")
    assert server.last_prompt == ["a b c d e f g h i", "fine", "q4"]


@pytest.mark.parametrize("facts", [None, {}], ids=["the card tells", "the answer tells"])
@pytest.mark.parametrize(("options", "answer"), [((), "a b c d e "), (("--max-tokens", "4"), "a b c d ")])
def test_an_answer_goes_on_past_the_end_of_the_context(server, options, answer, facts):
    server.facts = facts
    server.max_context = 14
    server.answer = "a b c d e"
    result = server.chat("q1\nq2\nq3\n", *options)
    assert server.accepted[-1]["continue_final_message"]
    assert result.stdout.splitlines() == [answer] * 3
    assert result.stderr.count(f"{len(answer.split())} tokens,") == 3
    assert "no longer sees the first turn" in result.stderr
    assert "cut off" not in result.stderr


def test_reasoning_that_reaches_the_end_of_the_context_begins_again(server):
    server.max_context = 9
    server.reasoning = "let me see"
    result = server.chat(FOUR_TURNS)
    assert result.stdout == "fine \n" * 4
    assert "reasoning begins again" in result.stderr
    assert server.last_prompt == ["q3", "fine", "q4"]


def test_an_answer_that_fills_the_context_alone_is_cut_and_the_chat_goes_on(server):
    server.max_context = 4
    server.answer = "a b c d e"
    result = server.chat("q1\nq2\n")
    assert result.stdout == "a b c \n" * 2
    assert result.stderr.count("cut off") == 2


def test_both_answers_of_a_comparison_get_the_same_shortened_prompt(server):
    server.max_context = 8
    assert server.chat(FOUR_TURNS + "/compare q5\n/compare\n").stderr.count("The context is full") == 1
    assert [len(body["messages"]) for body in server.accepted[4:]] == [5] * 4


@pytest.mark.parametrize(
    ("words", "first"), [((), None), (["--think"], True), (["--no-think"], False), (["--think=false"], False)]
)
def test_reasoning_is_switched_by_option_and_by_command(server, words, first):
    server.chat("/think\nq1\n/think off\nq2\n/think ON\n/think hard\nq3\n", *words, status=1)
    assert [body.get("enable_thinking") for body in server.accepted] == [first, False, True]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_text_file_goes_before_one_question_however_it_was_saved(server, encoding):
    Path("my notes.md").write_bytes("Grüße aus Köln\r\n```\r\n".encode(encoding))
    server.chat("/file my notes.md\n/file\n/file 'my notes.md'\nWhere?\nq2\n")
    assert server.last_prompt == ["File: my notes.md\n````\nGrüße aus Köln\n```\n````\n\nWhere?", "fine", "q2"]


def test_a_text_file_in_a_code_page_needs_its_encoding(server):
    Path("note.txt").write_bytes("naïve résumé".encode("cp1252"))
    server.chat("", "--file", "note.txt", "--encoding", "cp1252", "Why?")
    assert server.last_prompt == ["File: note.txt\n```\nnaïve résumé\n```\n\nWhy?"]


def test_all_text_files_of_a_wildcard_are_sent(server):
    Path("a.py").write_text("1")
    Path("b.py").write_text("2")
    server.chat("", "--file", "a.py", "b.py", "Why?")
    assert server.last_prompt == ["File: a.py\n```\n1\n```\n\nFile: b.py\n```\n2\n```\n\nWhy?"]


@pytest.fixture
def sources():
    for name in ("src/a.py", "src/lib/b.py", "src/z.py", "src/说明 1.txt", r"C:\src\a.py", "model/config.json"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(f"content of {name}")


@pytest.mark.parametrize("command", ["run", "chat"])
@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("--file src/a.py src/lib src/z.py", "src/lib is a folder"),
        ("--file=src/a.py src/lib", "src/lib is a folder"),
        ("--file src/a.py model src/z.py", "would not be attached"),
        ("--file src/a.py typo.py src/z.py", "would not be attached|no file typo.py"),
        ("--file src/a.py --temperature 0 name src/z.py", "src/z.py would not be attached|no file name"),
        ("--image src/a.py src/z.py", "is not a PNG"),
    ],
)
def test_no_path_after_an_attachment_becomes_a_word_of_the_question(server, sources, command, words, problem):
    with pytest.raises(UserError, match=problem):
        CliRunner().invoke(app, [command, *words.split(), "Is there a bug?"], catch_exceptions=False)


def test_a_model_may_follow_the_attachments_and_a_question_may_follow_two_hyphens(server, sources):
    words = ["--file", "src/a.py", "src/z.py", "model", "--", "--file", "src/a.py", "src/z.py"]
    assert attachment_options.repeat_for_following_paths(words) == [*words[:2], "--file", *words[2:]]


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="needs POSIX names and pipes")
def test_pipes_network_paths_and_any_names_are_attached(server, sources):
    reading, writing = os.pipe()
    os.write(writing, b"content of a pipe")
    os.close(writing)
    paths = ["src/a.py", "src/说明 1.txt", r"C:\src\a.py", f"/dev/fd/{reading}", f"/{Path.cwd()}/src/z.py"]
    server.chat("", "--file", *paths, "有错误吗")
    os.close(reading)
    assert server.last_prompt[0].count("content of") == len(paths)
    assert server.last_prompt[0].endswith("```\n\n有错误吗")


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["Review this:", "src/z.py"], "src/z.py would not be attached"),
        (["--file", "src/a.py", "*.rs", "Why?"], "there is no file *.rs"),
        (["Compare these.", "--file", "src/a.py", "typo.py"], "there is no file typo.py"),
        (["Compare these.", "--file", "src/a.py", "docs/*.md"], "there is no file docs/*.md"),
        (["Compare these.", "--file", "src/a.py", "Makefil"], "there is no file Makefil"),
        (["--file", "src/a.py", "Makefil", "Compare these."], "there is no file Makefil"),
        (["--file", "src/a.py", "my notes.txt", "Compare these."], "there is no file my notes.txt"),
        (["--file", "src/a.py", "typo.py"], "there is no file typo.py"),
        (["--file", "src/a.py", "../typo", "Why?"], "there is no file ../typo"),
        (["请看图片.png里的字"], "the image 图片.png would not be sent"),
    ],
)
def test_a_single_question_is_refused_if_a_named_file_would_not_be_sent(server, sources, words, problem):
    Path("图片.png").touch()
    with pytest.raises(UserError, match=re.escape(problem)):
        server.chat("", *words)
    assert server.accepted == []


def test_piped_text_may_name_any_file(server):
    Path("logo.png").touch()
    assert "warning" not in server.chat("![](logo.png)", "Summarise this.").stderr


def test_a_chat_says_if_it_ends_before_its_attachment_is_sent(server, sources):
    assert "ended without an answered question about a.py" in server.chat("", "--file", "src/a.py").stderr


@pytest.mark.parametrize("words", [["Why?"], ["What", "is", "os.path"], ["What is in a.py"]])
def test_a_question_after_an_attachment_gets_no_warning(server, sources, words):
    assert "warning" not in server.chat("", "--file", "src/a.py", *words).stderr


def test_a_typed_pattern_attaches_all_of_its_files_or_none(server, sources):
    assert "src/lib is a folder" in server.chat("/file src/*\n/file src/*.py 'src/说明 1.txt'\nWhy?\n", status=1).stderr
    assert server.last_prompt[0].count("content of") == 3


@pytest.mark.parametrize("pattern", ["src/**/*.py", "s*/**/**/*.py", "**/[abcz].py", "src/**"])
def test_two_stars_match_each_file_at_any_depth_once(server, pattern):
    names = ["src/a.py", "src/lib/[deep]/c.py", "src/lib/b.py"]
    for name in (*names, "src/.hidden/z.py"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()
    with suppress(OSError):  # Windows may allow no links
        Path("src/lib/up").symlink_to("..")
    assert typed_paths.parse(pattern) == [Path(name) for name in names]


@pytest.mark.parametrize(("limit", "problem"), [("_MAX_MATCHES", "matches more"), ("_SEARCH_TIMEOUT_S", "takes more")])
def test_a_pattern_that_is_too_wide_attaches_nothing(server, sources, monkeypatch, limit, problem):
    monkeypatch.setattr(typed_paths, limit, -1)
    assert problem in server.chat("/file src/**/*.py\nWhy?\n", status=1).stderr
    assert server.last_prompt == ["Why?"]


@pytest.mark.parametrize(
    ("lines", "words"), [("/file src/*.py\nWhy?\n", []), ("", ["--file", "src/__init__.py", "src/a.py", "Why?"])]
)
def test_an_empty_file_among_others_is_named_and_left_out(server, sources, lines, words):
    Path("src/__init__.py").touch()
    assert "__init__.py is empty" in server.chat(lines, *words).stderr
    assert server.last_prompt[0].startswith("File: a.py")


def test_a_command_that_takes_no_text_drops_none(server):
    assert "//clear" in server.chat("q1\n/clear the table\nq2\n", status=1).stderr
    assert server.last_prompt == ["q1", "fine", "q2"]


def test_the_system_prompt_is_shown_set_and_removed(server):
    notes = server.chat(
        '/system\nq1\n/system "yes" or "no"\nq2\n/new\nq3\n/system ""\nq4\n', "--system", "terse"
    ).stderr
    assert "terse" in notes
    assert [body["messages"][0]["content"] for body in server.accepted] == ["terse", *['"yes" or "no"'] * 2, "q3"]


def test_a_retry_replaces_the_last_answer_and_leaves_new_attachments_for_the_next_question(server, sources):
    server.chat("/retry\nq1\nq2\n/file src/a.py\n/retry\nq3\n")
    assert server.accepted[2]["messages"] == server.accepted[1]["messages"]
    assert server.last_prompt[:4] == ["q1", "fine", "q2", "fine"]
    assert "content of" in server.last_prompt[4]


@pytest.mark.parametrize("failure", [KeyboardInterrupt(), ChatError("gone")])
def test_a_retry_that_does_not_end_keeps_the_answer_and_a_failed_question_is_retried(server, monkeypatch, failure):
    def break_off(*_):
        yield {"choices": [{"delta": {"content": "half"}}]}
        raise failure

    conversation = TerminalChat(ChatOptions(server.url, None, None, None, None), Console(), Console())
    conversation.ask("q1")
    with monkeypatch.context() as patch:
        patch.setattr(ChatClient, "stream", break_off)
        with suppress(ChatError):
            conversation.retry()
        assert [turn.answer for turn in conversation.history.turns] == ["fine "]
    server.max_context = 0
    with pytest.raises(ChatError):
        conversation.ask("q2")
    server.max_context = 100
    conversation.retry()
    assert server.last_prompt == ["q1", "fine", "q2"]


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (None, "cannot be read"),
        (b"\r\n", "is empty"),
        (b"%PDF-1.7", "is not text"),
        (b"a line of text with one stray \0", "has a NUL"),
    ],
)
def test_a_bad_text_file_is_refused_by_name(server, content, problem):
    if content:
        Path("bad").write_bytes(content)
    assert f"bad {problem}" in server.chat("/file bad\nq1\n", status=1).stderr
    assert server.last_prompt == ["q1"]
    with pytest.raises(UserError, match=problem):
        CliRunner().invoke(app, ["run", "--file", "bad", "Why?"], catch_exceptions=False)


def test_sampling_is_left_to_the_server_unless_the_user_gives_a_temperature(server):
    server.chat("q1\n")
    server.chat("q1\n", "--temperature", "0")
    assert [body.get("temperature") for body in server.accepted] == [None, 0]


@pytest.mark.parametrize("prompt", ["q1", None])
@pytest.mark.parametrize(("is_terminal", "count"), [(True, 1), (False, 0)])
def test_only_a_person_gets_the_demonstration_note_and_once(server, monkeypatch, capsys, prompt, is_terminal, count):
    server.props = {"dspark_chat": {"note": "A demonstration."}}
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    monkeypatch.setattr(session.piped_text, "read_lines", lambda _: ["q1", "/new", "q2"])
    assert session.run(ChatOptions(server.url, None, None, None, prompt)) == 0
    assert capsys.readouterr().err.count("A demonstration.") == count


@pytest.fixture
def several_models(server):
    server.cards = [{"id": name, "status": {"value": "unloaded"}} for name in ("org/a", "org/b:Q8_0")]
    return server


@pytest.mark.parametrize(("words", "model"), [((), "org/a"), (("--model", "org/b:Q8_0"), "org/b:Q8_0")])
def test_a_chat_keeps_its_model_while_the_servers_list_changes(several_models, words, model):
    assert several_models.chat("q1\nq2\n", *words).stderr.count(f"loading {model}") == 1
    assert [body["model"] for body in several_models.accepted] == [model] * 2


def test_the_model_command_lists_and_switches_and_an_unknown_name_changes_nothing(several_models):
    notes = several_models.chat("/model\n/model nope\nq1\n/model org/b:Q8_0\n/retry\n", status=1).stderr
    assert "* org/a\n  org/b:Q8_0" in notes
    assert [body["model"] for body in several_models.accepted] == ["org/a", "org/b:Q8_0"]


def test_run_asks_a_server_of_several_models_and_resumes_with_the_same_one(several_models, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr("dspark.app.instances.children.private_server", None)
    folder = registry.create_folder()
    record = record_of_this_process(port=0, url=several_models.url, target="", has_several_models=True)
    registry.publish(folder, record)
    (folder / registry.READY_FILE).touch()
    several_models.chat("/save trip\n")
    for words in (["org/b:Q8_0", "Why?"], ["How?"], ["When?"]):
        assert CliRunner().invoke(app, ["run", "--resume", "trip", *words], catch_exceptions=False).stdout == "fine \n"
    assert [body["model"] for body in several_models.accepted] == ["org/b:Q8_0"] * 3
    assert several_models.last_prompt == ["Why?", "fine", "How?", "fine", "When?"]


def test_nothing_is_sent_to_the_port_of_a_private_server_that_has_ended():
    with socket.create_server(("127.0.0.1", 0)) as successor:
        client = ChatClient(f"http://127.0.0.1:{successor.getsockname()[1]}", has_server_ended=lambda: True)
        with pytest.raises(ChatError, match="server has ended"):
            client.list_cards()
        successor.setblocking(False)
        with pytest.raises(BlockingIOError):
            successor.accept()
