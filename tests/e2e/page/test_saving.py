"""Saving, listing and resuming chats, in Chromium."""

import json
import random
from pathlib import Path

import pytest

from tests.e2e.page.browser_storage import RESTORE_DATABASE, record_chat
from tests.e2e.page.browsing import (
    SAVED,
    STORED,
    answer_with,
    answers,
    attach,
    contents,
    delete,
    leave_chat,
    listed_titles,
    new_chat,
    open_tab,
    reload,
    resume,
    save_every_chat,
    save_first_turn,
    say,
    send,
    stored_turns,
)
from tests.e2e.page.streams import Streams

pytestmark = pytest.mark.slow

RECORDINGS = sorted(Path(__file__).parents[2].glob("compatibility/*/browser.json"))


def test_an_unsaved_chat_stays_in_its_tab_and_another_tab_resumes_it_once_saved(page):
    answer_with(page, "A")
    page.fill("#system", "be brief")
    say(page, "first", 1)
    new_chat(page)
    assert page.inner_text("#list") == "Chats · 1 not saved"
    other = open_tab(page.context, page.url)
    assert listed_titles(other) == []
    reload(page)
    assert resume(page, "first") == ["A"]
    page.click("#save")
    page.wait_for_selector(SAVED)

    asked = answer_with(other, "B")
    resume(other, "first")
    say(other, "second", 2)
    assert contents(asked[0]) == ["be brief", "first", "A", "second"]
    page.wait_for_selector(".answer :text-is('B')")


def kept_in_tab(page):
    page.evaluate("onpagehide()")
    return page.evaluate("JSON.stringify(sessionStorage)")


def test_no_chat_stays_in_the_browser_unasked(page):
    answer_with(page, "A", "B", "C")
    say(page, "first", 1)
    leave_chat(page, "#clear", "cancel")
    assert answers(page) == ["A"]
    new_chat(page, "save")
    for button in ("#clear", ".resume:has-text('first')"):
        attach(page, "secret.txt", b"secret")
        say(page, "secret", 1)
        if button != "#clear":
            page.click("#list")
        leave_chat(page, button, "discard")
        page.wait_for_selector(".user:text-is('secret')", state="detached")
        assert "secret" not in kept_in_tab(page)
    assert listed_titles(page) == ["first"]
    assert stored_turns(page) == [[("first", "A")]]


def test_a_refused_question_can_be_removed_from_a_saved_chat(page):
    answer_with(page, "A", None)
    save_first_turn(page)
    say(page, "secret", 2)
    page.once("dialog", lambda dialog: dialog.accept())
    page.click(".delete-message")
    page.wait_for_selector(SAVED)
    assert stored_turns(page) == [[("first", "A")]]
    assert "secret" not in kept_in_tab(page)


def test_closing_the_tab_asks_while_a_turn_is_on_its_way_to_the_database(page):
    holds_up_closing = "() => !dispatchEvent(new Event('beforeunload', { cancelable: true }))"
    answer_with(page, "A", "B")
    save_first_turn(page)
    assert not page.evaluate(holds_up_closing)
    page.evaluate("""() => new Promise((resolve) => (indexedDB.open("dspark chats /").onsuccess = ({ target }) => {
        const store = target.result.transaction("chats", "readwrite").objectStore("chats");
        const block = () => window.isReleased || (store.count().onsuccess = block);
        resolve(void block());
    }))""")
    say(page, "second", 2)
    assert page.evaluate(holds_up_closing)
    page.evaluate("window.isReleased = true")
    page.wait_for_selector(SAVED)
    assert not page.evaluate(holds_up_closing)


def test_new_chat_leaves_a_chat_that_was_deleted_while_its_tab_was_away(page):
    url = page.url
    answer_with(page, "A")
    save_first_turn(page)
    page.goto(f"{url}health")
    delete(open_tab(page.context, url), "first")
    page.goto(url)
    page.wait_for_selector("#save-note:has-text('has deleted')")
    new_chat(page)
    page.wait_for_selector("#save-note", state="hidden")


def test_every_chat_is_saved_on_request_and_a_deleted_one_stays_deleted(page):
    save_every_chat(page)
    reload(page)
    answer_with(page, "A", "B")
    for question in ("first", "second"):
        new_chat(page)
        say(page, question, 1)
        page.wait_for_selector(SAVED)
    assert listed_titles(page) == ["second", "first"]
    delete(page, "second")
    page.wait_for_selector("#welcome")
    reload(page)
    assert listed_titles(page) == ["first"]


def test_two_tabs_that_continue_one_chat_at_once_keep_both_versions(page):
    answer_with(page, "A", "B")
    save_first_turn(page)
    other = open_tab(page.context, page.url)
    streams = Streams(other)
    resume(other, "first")
    send(other, "more")
    slow = streams.next()
    page.click(".unanswered .retry")
    page.wait_for_selector(".answered :text-is('B')")
    page.wait_for_selector(SAVED)
    slow.finish("C")
    other.wait_for_selector("#save-note:has-text('as a copy')")
    other.wait_for_selector(SAVED)
    assert stored_turns(page) == [[("first", "A"), ("more", answer)] for answer in "BC"]
    assert listed_titles(page) == ["first (copy 1)", "first"]


def test_a_full_storage_keeps_the_earlier_version_and_offers_a_download(page):
    quota = {"origin": page.url.rstrip("/"), "quotaSize": 100_000}
    page.context.new_cdp_session(page).send("Storage.overrideQuotaForOrigin", quota)
    answer_with(page, "A", "B")
    save_first_turn(page)
    incompressible = random.Random(0).randbytes(200_000).hex()
    attach(page, "large.txt", incompressible.encode())
    say(page, "second", 2)
    assert "browser's storage is full" in page.inner_text("#save-note .bad")
    assert page.inner_text("#save") == "Save"
    assert stored_turns(page) == [[("first", "A")]]
    new_chat(page)
    reload(page)
    assert resume(page, "first") == ["A", "B"]
    with page.expect_download() as download:
        page.click("#save-note .download")
    transcript = download.value.path().read_text()
    assert incompressible in transcript
    assert transcript.endswith("\n\nB\n")


def test_a_full_tab_says_so_and_keeps_what_it_had_and_a_saved_chat_needs_no_room_there(page):
    def add_large_turn(turn):
        attach(page, "large.txt", f"wor{turn} ".encode() * 600_000)
        say(page, f"question {turn}", turn)

    answer_with(page, "A", "B", "C")
    add_large_turn(1)
    reload(page)
    add_large_turn(2)
    assert "tab's storage is full" in page.inner_text("#save-note .bad")
    reload(page)
    assert answers(page) == ["A"]
    add_large_turn(2)
    page.click("#save")
    page.wait_for_selector(SAVED)
    assert page.is_hidden("#save-note")
    reload(page)
    assert page.locator(".turn .file").all_inner_texts() == ["large.txt · 3,000,000 characters"] * 2


def test_a_tab_of_0_6_0_keeps_its_chat(page):
    result = {"usage": {"completion_tokens": 1}, "seconds": 1, "isCut": False}
    turn = {"question": "first", "images": [], "results": [result], "answers": [[["text", "A", True]]]}
    stored = json.dumps({"turns": [turn], "fields": ["be brief", "0", "9", "unsent"]})
    page.add_init_script(f"sessionStorage.clear(); sessionStorage.setItem('dspark chat 1 /', {json.dumps(stored)})")
    reload(page)
    asked = answer_with(page, "B")
    say(page, page.input_value("#prompt"), 2)
    assert [message["content"] for message in asked[0]["messages"]] == ["be brief", "first", "A", "unsent"]


@pytest.mark.parametrize("is_sent", [False, True])
def test_a_tab_of_0_10_0_keeps_its_draft_and_its_edit(page, is_sent):
    def turn_of(question, answer, results):
        return {
            "question": question,
            "images": [],
            "files": [],
            "answers": [[["text", answer, False]]],
            "results": results,
        }

    result = {"usage": {"completion_tokens": 1}, "seconds": 1}
    prompt = {"question": "rewritten", "images": [], "files": [{"name": "notes.txt", "id": "0"}]}
    attempt = {"turn": turn_of("", "half", []) | prompt, "index": 1, "replacedCount": 1, "origin": "edit"}
    entry = {
        "turns": [turn_of("first", "A", [result]), turn_of("second", "B", [result])],
        "draft": {"question": "unsent", "images": [], "files": []},
        "edit": None if is_sent else {"index": 1, "prompt": prompt},
        "attempt": attempt | {"isRunning": is_sent},
        "contents": ["notes"],
    }
    stored = json.dumps(json.dumps(entry))
    page.add_init_script(f"sessionStorage.clear(); sessionStorage.setItem('dspark chat 7 /', {stored})")
    reload(page)
    assert (answers(page), page.input_value("#prompt")) == (["A", "B", "half"], "unsent")
    if is_sent:
        page.click(".edit >> nth=1")
    asked = answer_with(page, "C")
    page.click("#send-edit")
    page.wait_for_selector(".undo")
    assert contents(asked[0]) == ["first", "A", "File: notes.txt\n```\nnotes\n```\n\nrewritten"]


def test_an_attachment_is_stored_once_and_goes_with_its_last_chat(page):
    answer_with(page, "A", "B")
    for _ in range(2):
        attach(page, "notes.txt", b"shared content")
        save_first_turn(page)
        page.click("#clear")
        page.wait_for_selector("#welcome")
    assert "shared content" not in json.dumps(page.evaluate(STORED, "chats"))
    page.on("dialog", lambda dialog: dialog.accept())
    page.click("#list")
    for remaining_chats in (1, 0):
        assert page.evaluate(STORED, "attachments") == ["shared content"]
        page.click(".delete >> nth=0")
        page.wait_for_selector(f".listed-chat >> nth={remaining_chats}", state="detached")
    assert page.evaluate(STORED, "attachments") == []


def test_a_repetition_stores_no_attachment_again_and_stays_out_of_the_conversation(page):
    page.fill("#length", "5")
    attach(page, "notes.txt", b"only once")
    save_first_turn(page)
    page.click(".again")
    page.wait_for_selector(".verdict b")
    page.wait_for_selector(SAVED)
    assert "only once" not in json.dumps(page.evaluate(STORED, "chats"))
    reload(page)
    asked = answer_with(page, "B")
    say(page, "second", 3)
    assert len(asked[0]["messages"]) == 3


def test_a_saved_chat_keeps_its_model_on_a_server_of_another(page):
    page.route("**/v1/models", lambda route: route.fulfill(json={"data": [{"id": "earlier"}]}))
    answer_with(page, "A", "B")
    save_first_turn(page)
    page.unroute("**/v1/models")
    reload(page)
    other = open_tab(page.context, page.url)
    answer_with(other, "C")
    resume(other, "first")
    for turn, tab in enumerate((page, other), 2):
        tab.wait_for_selector("#saved-model-note:has-text('held with earlier')")
        tab.wait_for_selector(f".turn:nth-child({turn - 1})")
        say(tab, "more", turn)
        tab.wait_for_selector(SAVED)
    assert [chat["model"] for chat in page.evaluate(STORED, "chats")] == ["earlier"]


def test_attachments_of_one_length_are_told_apart_and_shared_between_tabs(page):
    for tab in (page, open_tab(page.context, page.url)):
        answer_with(tab, "A")
        attach(tab, "a.txt", b"one")
        attach(tab, "b.txt", b"two")
        save_first_turn(tab)
    assert sorted(page.evaluate(STORED, "attachments")) == ["one", "two"]


def check_that_a_recording_opens_whole(page, recorded, source):
    """Restore a browser's storage, and continue its chat from the `source`, which is "database" or "tab"."""
    page.evaluate(RESTORE_DATABASE, recorded["database"])
    if source == "tab":
        kept = json.dumps(recorded["sessionStorage"])
        page.add_init_script(f"sessionStorage.clear(); Object.assign(sessionStorage, {kept})")
        reload(page)
    else:
        assert resume(page, "first") == ["A", "B"]
    for store in recorded["database"]["stores"]:
        assert page.evaluate(STORED, store["name"]) == store["values"]
    asked = answer_with(page, "C")
    say(page, "third", 3)
    assert {name: asked[0][name] for name in recorded["next_request"]} == recorded["next_request"]
    page.wait_for_selector(SAVED)

    other = open_tab(page.context, page.url)
    asked = answer_with(other, "D")
    assert resume(other, "first") == ["A", "B", "C"]
    say(other, "fourth", 4)
    assert asked[0]["messages"][:-2] == recorded["next_request"]["messages"]
    assert listed_titles(other) == ["first"]
    if "answers_after_undo" in recorded:  # releases up to 0.10.0 kept no versions of a turn
        other.click(".undo")
        assert answers(other) == recorded["answers_after_undo"]


@pytest.mark.parametrize("source", ["database", "tab"])
@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda recording: recording.parent.name)
def test_what_a_released_page_has_stored_opens_whole(page, recording, source):
    check_that_a_recording_opens_whole(page, json.loads(recording.read_bytes()), source)


def test_todays_storage_can_be_recorded(browser, page, tmp_path):
    """At a release, the file that this test writes goes into the release's folder in `tests/compatibility`."""
    with browser.new_context() as other_profile:
        recorded = record_chat(open_tab(other_profile, page.url))
    check_that_a_recording_opens_whole(page, recorded, "database")
    recording = tmp_path / "browser.json"
    recording.write_text(json.dumps(recorded, ensure_ascii=False, indent=1) + "\n", encoding="utf-8")
    print(f"recorded {recording}")
