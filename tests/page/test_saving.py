"""Saving, listing and resuming chats, in Chromium."""

import json
import random
from pathlib import Path

import pytest

from tests.page.browser_storage import RESTORE_DATABASE, record_chat
from tests.page.browsing import SAVED, STORED, answer_with, attach, open_tab, reload, save_first_turn, say

pytestmark = pytest.mark.slow

RECORDINGS = sorted(Path(__file__).parents[1].glob("compatibility/*/browser.json"))


def saved_titles(page):
    page.click("#list")
    page.wait_for_selector("#library")
    titles = page.locator(".resume span").all_inner_texts()
    page.keyboard.press("Escape")
    return titles


def resume(page, index):
    """Open a chat of the list, and return its answers."""
    page.click("#list")
    page.click(f".resume >> nth={index}")
    page.wait_for_selector("#library", state="hidden")
    return page.locator(".answer").all_inner_texts()


def test_new_chat_asks_first_and_another_tab_resumes_the_saved_chat(page):
    answer_with(page, "A")
    page.fill("#system", "be brief")
    say(page, "first", 1)
    page.click("#clear")
    page.keyboard.press("Escape")
    assert saved_titles(page) == []
    page.click("#clear")
    page.click("#leave [value=save]")
    page.wait_for_selector("#welcome")

    other = open_tab(page.context, page.url)
    asked = answer_with(other, "B")
    resume(other, 0)
    say(other, "second", 2)
    assert [message["content"] for message in asked[0]["messages"]] == ["be brief", "first", "A", "second"]
    other.wait_for_selector(SAVED)
    assert resume(page, 0) == ["A", "B"]


def test_every_chat_is_saved_on_request_and_a_deleted_one_stays_deleted(page):
    page.click("#list")
    page.check("#save-all")
    reload(page)
    page.route("**/completions", lambda route: None)
    page.fill("#prompt", "unanswered")
    page.click("#send")
    page.click("#clear")
    page.wait_for_selector("#welcome")
    answer_with(page, "A")
    say(page, "second", 1)
    reload(page)
    page.wait_for_selector(SAVED)
    assert saved_titles(page) == ["second", "unanswered"]

    page.on("dialog", lambda dialog: dialog.accept())
    page.click("#list")
    page.click(".delete >> nth=0")
    page.wait_for_selector("#welcome")
    reload(page)
    assert saved_titles(page) == ["unanswered"]


def test_two_tabs_that_continue_one_chat_keep_both_versions(page):
    answer_with(page, "A", "B")
    save_first_turn(page)
    other = open_tab(page.context, page.url)
    answer_with(other, "C")
    resume(other, 0)
    for tab in (page, other):
        say(tab, "more", 2)
        tab.wait_for_selector(SAVED)
    assert "as a copy" in other.inner_text("#save-note")
    assert saved_titles(page) == ["first", "first"]
    assert [resume(page, index) for index in (0, 1)] == [["A", "C"], ["A", "B"]]


def test_a_full_storage_keeps_the_earlier_version_and_offers_a_download(page):
    quota = {"origin": page.url.rstrip("/"), "quotaSize": 100_000}
    page.context.new_cdp_session(page).send("Storage.overrideQuotaForOrigin", quota)
    answer_with(page, "A", "B")
    save_first_turn(page)
    incompressible = random.Random(0).randbytes(200_000).hex()
    attach(page, "large.txt", incompressible.encode())
    say(page, "second", 2)
    assert "storage is full" in page.inner_text("#save-note .bad")
    page.click("#clear")
    with page.expect_download() as download:
        page.click("#download")
    transcript = download.value.path().read_text()
    assert incompressible in transcript
    assert transcript.endswith("\n\nB\n")
    page.click("#leave [value=discard]")
    page.wait_for_selector("#welcome")
    assert resume(page, 0) == ["A"]


def test_a_saved_chat_that_is_too_large_for_the_tab_survives_a_reload(page):
    page.fill("#length", "1")
    attach(page, "large.txt", b"word " * 1_200_000)
    save_first_turn(page)
    reload(page)
    assert "6,000,000 characters" in page.inner_text(".turn .file")


def test_a_tab_of_0_6_0_keeps_its_chat(page):
    result = {"usage": {"completion_tokens": 1}, "seconds": 1, "isCut": False}
    turn = {"question": "first", "images": [], "results": [result], "answers": [[["text", "A", True]]]}
    stored = json.dumps({"turns": [turn], "fields": ["be brief", "0", "9", "unsent"]})
    page.add_init_script(f"sessionStorage.setItem('dspark chat 1 /', {json.dumps(stored)})")
    reload(page)
    asked = answer_with(page, "B")
    say(page, page.input_value("#prompt"), 2)
    assert [message["content"] for message in asked[0]["messages"]] == ["be brief", "first", "A", "unsent"]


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
        page.wait_for_selector(f".saved-chat >> nth={remaining_chats}", state="detached")
    assert page.evaluate(STORED, "attachments") == []


def test_a_repetition_stores_no_attachment_again_and_stays_out_of_the_conversation(page):
    page.fill("#length", "5")
    attach(page, "notes.txt", b"only once")
    save_first_turn(page)
    page.click(".again")
    page.wait_for_selector(".verdict b")
    page.wait_for_selector(SAVED)
    assert "only once" not in json.dumps(page.evaluate(STORED, "chats"))
    resume(page, 0)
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
    resume(other, 0)
    for tab in (page, other):
        tab.wait_for_selector("#saved-model-note:has-text('held with earlier')")
        say(tab, "more", 2)
        tab.wait_for_selector(SAVED)
    assert [chat["model"] for chat in page.evaluate(STORED, "chats")] == ["earlier", "earlier"]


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
        page.add_init_script(f"Object.assign(sessionStorage, {json.dumps(recorded['sessionStorage'])})")
        reload(page)
    else:
        assert resume(page, 0) == ["A", "B"]
    for store in recorded["database"]["stores"]:
        assert page.evaluate(STORED, store["name"]) == store["values"]
    asked = answer_with(page, "C")
    say(page, "third", 3)
    assert {name: asked[0][name] for name in recorded["next_request"]} == recorded["next_request"]
    page.wait_for_selector(SAVED)

    other = open_tab(page.context, page.url)
    asked = answer_with(other, "D")
    assert resume(other, 0) == ["A", "B", "C"]
    say(other, "fourth", 4)
    assert asked[0]["messages"][:-2] == recorded["next_request"]["messages"]
    assert saved_titles(other) == ["first"]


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
