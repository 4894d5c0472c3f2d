"""Saving, listing and resuming conversations in the terminal, and that Ctrl-C loses none."""

import errno
import json
import shlex
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from copy import replace
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from dspark.app.chat import attachment_store, models, saved, session
from dspark.app.chat.attachments import AttachedImage, TextFile, read_text_files
from dspark.app.chat.conversation import ChatOptions, TerminalChat
from dspark.app.chat.display import ChatDisplay
from dspark.app.chat.history import ChatHistory, HistoryTurn, UserQuestion
from dspark.app.cli import app
from dspark.app.instances import registry, served_models
from dspark.app.serving import default_pair
from dspark.errors import UserError
from tests.dspark.app.server_records import record_of_this_process
from tests.support.chat_server import running_chat_server


@pytest.fixture(autouse=True)
def folder(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    return tmp_path / "dspark" / "chats"


@pytest.fixture
def server():
    with running_chat_server() as running:
        yield running


def record(*questions):
    return saved.ChatFileRecord(
        model="m", history=ChatHistory(turns=tuple(HistoryTurn(UserQuestion(text), "fine") for text in questions))
    )


def questions_in(name):
    return [turn.question.text for turn in saved.load(name).record.history.turns]


def test_nothing_is_written_unless_the_user_saves(server, folder):
    assert "No conversation is saved" in server.chat("q1\n/list\n").stderr
    assert not folder.parent.exists()


def test_a_saved_conversation_is_private_follows_the_chat_and_resumes_with_its_settings(server, folder):
    server.chat("q1\n/save 'my trip'\nq2\n/new\nother\n", "--system", "be brief", "--no-think", "--api-key", "hush")
    server.chat("", "--resume", "my trip", "q3")
    assert "> q3\nfine" in server.chat("/resume my trip\nq4\n").stderr
    assert server.last_prompt == ["be brief", "q1", "fine", "q2", "fine", "q3", "fine", "q4"]
    assert server.accepted[-1]["enable_thinking"] is False
    assert server.chat("", "--list-chats").stdout.endswith("4 turns  q1\n")
    assert "hush" not in (folder / "my trip.json").read_text()
    assert {path.stat().st_mode & 0o077 for path in (folder, *folder.iterdir())} == {0}


def test_dropped_turns_return_in_a_larger_context_that_only_the_answer_reveals(server):
    server.facts = {}
    server.max_context = 8
    server.chat("q1\nq2\nq3\nq4\nq5\n/save long\n")
    server.max_context = 100
    assert "sees all turns again" in server.chat("q6\nq7\n", "--resume", "long").stderr
    assert server.last_prompt[0] == "q1"


def test_a_single_question_drops_no_turn_of_a_resumed_conversation(server):
    server.max_context = 6
    server.chat("q1\nq2\nq3\nq4\n/save long\n")
    assert "q1" not in server.last_prompt
    assert "--max-context" in server.chat("", "--resume", "long", "q5", status=3).stderr
    assert server.last_prompt[-1] == "q4"
    server.max_context = 10
    server.answer = "too many words"
    assert server.chat("", "--resume", "long", "q5", status=3).stdout.split() == ["too"]
    assert server.last_prompt[::2] == ["q1", "q2", "q3", "q4", "q5"]


def test_dropped_turns_are_saved_and_return_in_a_larger_context(server):
    server.max_context = 8
    server.chat("q1\nq2\nq3\nq4\nq5\n/save long\n")
    server.chat("q6\n", "--resume", "long")
    assert server.last_prompt[0] == "q3"
    server.max_context = 100
    assert "sees all turns again" in server.chat("q7\n", "--resume", "long").stderr
    assert server.last_prompt[::2] == questions_in("long") == [f"q{number}" for number in range(1, 8)]


def test_a_name_that_is_taken_is_refused_and_a_suggested_one_is_numbered(server):
    notes = server.chat("Why so?\n/save\n/new\nWhy so!\n/save why-so\n/save\n/save\n", status=1).stderr
    assert "another conversation is saved as 'why-so'" in notes
    assert questions_in("why-so") == ["Why so?"]
    assert questions_in("why-so-2") == ["Why so!"]
    assert len(saved.describe_all().splitlines()) == 2


def test_terminals_that_go_on_with_one_conversation_each_keep_their_turns(monkeypatch):
    monkeypatch.setattr(saved, "_LOCK_TIMEOUT_S", 300)
    chat = saved.create(record("q"), "trip")
    with ThreadPoolExecutor(4) as pool:
        names = list(pool.map(lambda text: saved.update(chat, record("q", text)).name, "abcd"))
    assert sorted(names) == ["trip", "trip-2", "trip-3", "trip-4"]
    assert [questions_in(name)[1] for name in names] == list("abcd")


def test_resuming_does_not_replace_unsaved_turns(server):
    saved.create(record("old"), "trip")
    assert "is not saved" in server.chat("q1\n/resume trip\nq2\n", status=1).stderr
    assert server.last_prompt == ["q1", "fine", "q2"]


def test_a_full_disk_leaves_the_file_whole_and_the_chat_running(server, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left")

    saved.create(record("old"), "trip")
    monkeypatch.setattr("os.fsync", fail)
    assert "No space left" in server.chat("q1\nq2\n", "--resume", "trip", status=1).stderr
    assert server.last_prompt[::2] == ["old", "q1", "q2"]
    assert questions_in("trip") == ["old"]


@pytest.mark.parametrize("name", ["../up", "a\\b", ".lock", "NUL", "x" * 300, "\ud800"])
def test_a_name_that_no_file_can_have_is_refused(name):
    with pytest.raises(UserError, match="cannot name"):
        saved.create(record("q"), name)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_format_1_is_read_and_format_2_is_written(folder, encoding):
    image = AttachedImage("/a.png", "data:,")
    file = TextFile("caf\udce9", "text")
    history = ChatHistory("be brief", (HistoryTurn(UserQuestion("Köln?", (image,), (file,)), "ja"),), 1, 64)
    whole = replace(record(), target="org/m", think=True, history=history)
    first = r"""{
        "version": 1, "model": "m", "target": "org/m", "think": true,
        "history": {"system": "be brief", "dropped_turns": 1, "max_context": 64, "turns": [{
            "question": {"text": "Köln?", "images": [{"path": "/a.png", "url": "data:,"}],
                         "files": [{"name": "caf\udce9", "text": "text"}]},
            "answer": "ja"}]}}"""
    second = first.replace('"version": 1', '"version": 2, "path_digest": null')
    second = second.replace('"url": "data:,"', f'"digest": "{sha256(b"data:,").hexdigest()}"')
    second = second.replace('"text": "text"', f'"digest": "{sha256(b"text").hexdigest()}"')
    chat = saved.create(whole, "trip")
    assert json.loads(chat.path.read_bytes()) == json.loads(second)
    for stored in (first, second):
        chat.path.write_text(stored, encoding)
        assert saved.load("trip").record == whole


@pytest.fixture
def released(folder):
    """Unpack the conversation that release 0.7.0 has written, and return its JSON."""
    folder.mkdir(parents=True)
    with tarfile.open(Path(__file__).parents[2] / "compatibility/96fce268/user-data.tar.gz") as archive:
        content = archive.extractfile("./data/dspark/chats/trip-2.json").read()
    (folder / "trip-2.json").write_bytes(content)
    return content


def test_a_file_of_0_7_0_is_untouched_by_reading_and_whole_after_a_turn(server, folder, released):
    server.cards = [{"id": "tiny"}]
    before = saved.load("trip-2").record
    server.chat("/list\n/think\n", "--resume", "trip-2", "--system", "another")
    assert [path.name for path in folder.iterdir()] == ["trip-2.json"]
    assert (folder / "trip-2.json").read_bytes() == released
    for question in ("q3", "q4"):
        server.chat(f"{question}\n", "--resume", "trip-2")
        image, text = server.accepted[-1]["messages"][1]["content"]
        assert image["image_url"]["url"] == "data:image/png;base64,iVBORw0KGgo="
        assert "Köln\n你好" in text["text"]
    after = saved.load("trip-2").record
    assert replace(after, history=replace(after.history, turns=after.history.turns[:2])) == before


def test_a_file_of_0_7_0_stays_until_all_of_its_attachments_are_stored(server, folder, released):
    server.cards = [{"id": "tiny"}]
    (folder / "attachments").write_text("the user's")
    assert "is not saved" in server.chat("", "--resume", "trip-2", "q3", status=1).stderr
    assert (folder / "trip-2.json").read_bytes() == released


def with_file(text):
    turn = HistoryTurn(UserQuestion("q", files=(TextFile("notes.txt", text),)), "fine")
    return replace(record(), history=ChatHistory(turns=(turn, turn)))


def test_an_attachment_is_stored_once_for_all_turns_and_conversations(folder):
    chat = saved.create(with_file("large"), "first")
    (stored,) = (folder / "attachments").iterdir()
    status = stored.stat()
    saved.update(chat, replace(chat.record, think=True))
    saved.create(with_file("large"), "second")
    assert list((folder / "attachments").iterdir()) == [stored]
    assert stored.stat().st_ino == status.st_ino
    assert status.st_mode & 0o077 == 0
    assert "large" not in chat.path.read_text()


def test_a_damaged_attachment_is_named_keeps_its_place_and_is_repaired_by_its_original(server, folder):
    saved.create(with_file("whole"), "trip")
    (stored,) = (folder / "attachments").iterdir()
    stored.write_text("other")
    with pytest.raises(UserError, match=r"no longer sees notes\.txt"):
        server.chat("", "--resume", "trip", "q3")
    assert "no longer sees notes.txt" in server.chat("q3\n", "--resume", "trip").stderr
    assert server.last_prompt[0] == "q"
    saved.create(with_file("whole"), "again")
    assert saved.load("trip").record.history.turns[0].question.files[0].text == "whole"


def test_only_our_own_attachments_are_deleted_and_only_long_after_their_last_mention(folder, monkeypatch):
    names = ("deleted", "renamed", "backup", "moved", "away")
    paths = {name: saved.create(with_file(name), name).path for name in names}
    store = folder / "attachments"
    for name in ("0" * 64, "notes"):
        (store / name).write_text("foreign")
    paths["deleted"].unlink()
    paths["renamed"].rename(folder / "other.json")
    (folder / "backup.json~").write_text(paths["backup"].read_text(), "utf-16")
    paths["backup"].unlink()
    (folder / "old").mkdir()
    paths["moved"].rename(folder / "old" / "moved.json")
    away = paths["away"].rename(folder.parent / "away.json")

    def list_after_a_save():
        saved.create(record("q"))
        return {path.read_text() for path in store.iterdir() if not path.suffix}

    assert list_after_a_save() == list_after_a_save() == {*names, "foreign"}
    monkeypatch.setattr(attachment_store, "UNUSED_GRACE_S", -60)
    away.rename(paths["away"])
    (folder / "unmounted.json").symlink_to(folder / "nowhere")
    assert list_after_a_save() == {*names, "foreign"}
    (folder / "unmounted.json").unlink()
    assert list_after_a_save() == {*names, "foreign"} - {"deleted"}
    assert (store / ("0" * 64)).exists()


def test_a_digest_in_an_edited_file_leads_to_no_other_file(folder):
    chat = saved.create(with_file("whole"), "trip")
    fields = json.loads(chat.path.read_bytes())
    first, second = (turn["question"]["files"][0] for turn in fields["history"]["turns"])
    first |= {"digest": "../outside", "text": "edited"}
    second |= {"digest": "../trip.json"}
    chat.path.write_text(json.dumps(fields))
    chat = saved.load("trip")
    saved.update(chat, chat.record)
    assert not (folder / "outside").exists()
    assert [attachment.content for attachment in saved.load("trip").record.history.list_attachments()] == ["edited", ""]


def test_a_linked_conversation_stays_a_link(folder):
    path = saved.create(record("q1"), "trip").path
    path.symlink_to(path.rename(folder.parent / "synchronised.json"))
    saved.update(saved.load("trip"), record("q1", "q2"))
    assert path.is_symlink()
    assert questions_in("trip") == ["q1", "q2"]


def test_options_change_only_the_conversation_that_they_open_and_say_so(server):
    for name in ("work", "play"):
        saved.create(replace(record(), think=False, history=ChatHistory("its own")), name)
    notes = server.chat("q1\n/resume work\nq2\n", "--resume", "play", "--system", "pirate", "--think").stderr
    assert "'play' has the system prompt of --system and reasoning on" in notes
    assert server.last_prompt == ["its own", "q2"]
    settings = [(one.history.system, one.think) for one in (saved.load(name).record for name in ("play", "work"))]
    assert settings == [("pirate", True), ("its own", False)]


@pytest.mark.parametrize(
    ("lines", "words", "think"), [("", ["--no-think"], False), ("/think off\n", [], False), ("", [], None)]
)
def test_a_new_conversation_has_the_users_reasoning_switch_and_not_the_resumed_one(server, lines, words, think):
    saved.create(replace(record("q1"), think=True), "work")
    server.chat(f"{lines}/resume work\nq2\n/new\nq3\n", *words)
    assert [body.get("enable_thinking") for body in server.accepted] == [True, think]


def test_a_retry_saves_the_settings_even_if_its_answer_is_the_same(server):
    server.cards = [{"id": "m"}, {"id": "other"}]
    server.chat("q1\n/save work\n/system new\n/think off\n/model other\n/retry\n/system unused\n", "--model", "m")
    stored = saved.load("work").record
    assert (stored.history.system, stored.think, stored.model) == ("new", False, "other")


def test_only_naming_a_model_changes_that_of_a_saved_conversation(server):
    saved.create(replace(record("q1"), model="other", target="/models/other"), "trip")
    assert "--model m" in server.chat("", "--resume", "trip", "q2", status=1).stderr
    assert not server.accepted
    assert "goes on with m" in server.chat("/resume trip\nq2\n").stderr
    assert saved.load("trip").record.target == "/models/other"
    assert "the model m in place of other" in server.chat("", "--resume", "trip", "--model", "m", "q3").stderr
    assert saved.load("trip").record.model == "m"


def card(name, path):
    return {"id": name, "root": name, "status": {}, served_models.PATH_DIGEST_FIELD: served_models.digest_path(path)}


def register(server, monkeypatch, tmp_path, **fields):
    """Let `run` find the server as one of several models."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    state = registry.create_folder()
    fields |= {"port": 0, "url": server.url, "target": "", "has_several_models": True}
    registry.publish(state, record_of_this_process(**fields))
    (state / registry.READY_FILE).touch()


def run(*words):
    return CliRunner().invoke(app, ["run", "--resume", "trip", *words, "And now?"], catch_exceptions=False)


@pytest.mark.parametrize("has_target", [True, False])
def test_a_namesake_on_this_machine_does_not_take_over_unnoticed(server, monkeypatch, tmp_path, has_target):
    if has_target:
        saved.create(replace(record("q1"), model="tiny", target=str(tmp_path)), "trip")
    else:
        server.cards = [card("tiny", tmp_path)]
        server.chat("q1\n/save trip\n")
    server.cards = [card("tiny", tmp_path / "other")]
    assert "its tiny has other files" in server.chat("", "--resume", "trip", "q2", status=1).stderr
    assert "was held with" in server.chat("/resume trip\nq2\n").stderr
    if not has_target:
        register(server, monkeypatch, tmp_path)
        with pytest.raises(UserError, match="was held with tiny"):
            run()
    assert "in place of" in server.chat("", "--resume", "trip", "--model", "tiny", "q3").stderr
    server.chat("", "--resume", "trip", "q4")


def test_a_served_name_with_a_slash_is_not_taken_for_a_model_of_the_hub(server, tmp_path):
    saved.create(replace(record("q1"), model="team/coder", target="team/coder"), "trip")
    server.cards = [card("team/coder", tmp_path)]
    server.chat("", "--resume", "trip", "q2")
    assert questions_in("trip") == ["q1", "q2"]


def test_the_advice_after_a_failed_resume_works_and_stores_another_name_for_the_same_files(server, tmp_path):
    saved.create(replace(record("q1"), model="cold", target=str(tmp_path)), "my trip")
    server.cards = [card("hot", tmp_path), card("warm", tmp_path)]
    advice = server.chat("", "--resume", "my trip", "q2", status=1).stderr.partition("as by: ")[2]
    assert CliRunner().invoke(app, [*shlex.split(advice)[1:], "q2"]).exit_code == 0
    assert saved.load("my trip").record.model == "hot"


def test_the_default_model_is_saved_without_a_target_which_would_lose_its_settings(server, monkeypatch):
    server.cards = [{"id": default_pair.TARGET}]
    running = SimpleNamespace(target=default_pair.TARGET, has_several_models=False)
    monkeypatch.setattr(models, "_find_server_record", lambda client: running)
    server.chat("q1\n/save trip\n")
    assert saved.load("trip").record.target is None


def test_a_chat_notices_that_its_server_has_restarted_with_another_model(server, monkeypatch):
    def restart_afterwards(self, save=TerminalChat.save_new_turns):
        save(self)
        if self.saved_chat:
            server.cards = [{"id": "other"}]

    monkeypatch.setattr(TerminalChat, "save_new_turns", restart_afterwards)
    notes = server.chat("q1\n/save first\nq2\nq3\n/new\nq4\n/save second\n").stderr
    assert "restarted with other in place of m" in notes
    assert [saved.load(name).record.model for name in ("first", "second")] == ["m", "other"]


def test_files_of_one_name_keep_their_folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    paths = [Path("client/config.py"), Path("server/config.py"), Path("server/main.py")]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.write_text("pass")
    assert [file.name for file in read_text_files(paths, None)] == ["client/config.py", "server/config.py", "main.py"]


def test_on_another_machine_the_name_is_enough(server, monkeypatch, tmp_path):
    monkeypatch.setattr(models, "_LOCAL_HOSTS", ())
    saved.create(replace(record("q1"), model="tiny", target=str(tmp_path)), "trip")
    server.cards = [card("tiny", tmp_path / "other")]
    server.chat("", "--resume", "trip", "q2")


@pytest.mark.parametrize("is_of_0_7_0", [False, True])
def test_a_private_server_gets_the_files_of_a_model_in_models_dir(server, monkeypatch, tmp_path, is_of_0_7_0):
    def refuse_to_start(arguments, **_):
        raise UserError(" ".join(arguments))

    model = tmp_path / "models" / "tiny"
    model.mkdir(parents=True)
    (model / "model.safetensors").touch()
    server.cards = [card("tiny", model)]
    register(server, monkeypatch, tmp_path, models_dir=str(model.parent))
    if is_of_0_7_0:
        saved.create(replace(record("q1"), model="tiny"), "trip")
    else:
        server.chat("q1\n/save trip\n")
        assert saved.load("trip").record.target == str(model)
    monkeypatch.setattr("dspark.app.instances.children.private_server", refuse_to_start)
    with pytest.raises(UserError) as refusal:
        run("--max-context=2048", "--device=cpu")
    assert f"--target={model}" in str(refusal.value)


def test_run_does_not_deny_a_running_server_that_alone_knows_the_files(server, monkeypatch, tmp_path):
    server.cards = [card("tiny", tmp_path)]
    register(server, monkeypatch, tmp_path)
    server.chat("q1\n/save trip\n")
    assert run().exit_code == 0
    with pytest.raises(UserError, match="only that server knows"):
        run("--max-context=2048")


def test_a_model_is_recognised_by_its_files_under_any_name(server, tmp_path):
    saved.create(replace(record("q1"), model="tuned", target=str(tmp_path)), "trip")
    server.cards = [card("tuned", tmp_path / "other"), card("renamed", tmp_path)]
    server.chat("", "--resume", "trip", "q2")
    assert server.accepted[-1]["model"] == "renamed"


@pytest.mark.parametrize("target", [None, "smollm2:360m"], ids=["of chat", "an alias on a server"])
def test_run_starts_no_other_model_for_a_name_that_only_a_server_knew(monkeypatch, tmp_path, target):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    saved.create(replace(record("q1"), model="smollm2", target=target), "my trip")
    with pytest.raises(UserError, match="dspark run MODEL --resume 'my trip'"):
        CliRunner().invoke(app, ["run", "--resume", "my trip", "And now?"], catch_exceptions=False)


def test_a_name_is_found_in_any_case_and_normal_form_unless_it_is_ambiguous(server, folder):
    path = saved.create(record("q1"), "Café Straße").path
    server.chat("q2\n/save café straße\n", "--resume", "CAFE\u0301 STRASSE")
    assert [one.stem for one in folder.glob("*.json")] == ["Café Straße"]
    with pytest.raises(UserError, match="another conversation is saved as 'Café Straße'"):
        saved.create(record("q"), "café straße")
    if not path.with_stem("café straße").exists():  # the file system tells them apart
        path.with_stem("café straße").write_bytes(path.read_bytes())
        assert saved.load("café straße").name == "café straße"
        with pytest.raises(UserError, match="several conversations"):
            saved.load("Café straße")


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ('{"version": 3}', "later release"),
        ('{"version": 1, "mod', "damaged"),
        ('{"version": 1, "model": "m", "history": {"turns": [1]}}', "damaged"),
        ('{"version": 1, "model": "m", "history": {"dropped_turns": -1}}', "damaged"),
        ("[]", "damaged"),
        ("{}", "not a saved conversation"),
    ],
)
def test_a_file_that_cannot_be_read_is_named_and_hides_no_other(folder, content, problem):
    saved.create(record("A good one"))
    (folder / "bad.json").write_text(content)
    with pytest.raises(UserError, match=problem):
        saved.load("bad")
    assert problem in saved.describe_all()
    assert "A good one" in saved.describe_all()


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (ChatDisplay, "show_answer"),
        (TerminalChat, "_report_answer"),
        (TerminalChat, "warn_of_workers"),
        (saved.os, "fsync"),
        (Path, "replace"),
    ],
)
def test_a_late_ctrl_c_loses_no_turn(server, monkeypatch, owner, name):
    original = getattr(owner, name)

    def interrupt_once_afterwards(*arguments):
        monkeypatch.setattr(owner, name, original)
        original(*arguments)
        raise KeyboardInterrupt

    def type_lines():
        yield "/save trip"
        monkeypatch.setattr(owner, name, interrupt_once_afterwards)
        yield "q1"
        assert questions_in("trip") == ["q1"]
        yield "q2"
        yield "/exit"

    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(session, "_make_input_reader", lambda _: type_lines().__next__)
    assert session.run(ChatOptions(server.url, None, None, None, None)) == 0
    assert getattr(owner, name) is original
    assert questions_in("trip") == ["q1", "q2"]
