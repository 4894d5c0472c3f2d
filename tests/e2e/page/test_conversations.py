"""No turn is lost or mixed, whatever the user does during an answer, and the page says only what is so. In Chromium."""

import pytest

from tests.e2e.operating.conftest import API_KEY
from tests.e2e.page.browsing import (
    SAVED,
    answer_with,
    answers,
    attach,
    contents,
    delete,
    enter_key,
    new_chat,
    open_tab,
    reload,
    resume,
    rewrite,
    save_every_chat,
    save_first_turn,
    say,
    send,
    send_edit,
    stored_turns,
)
from tests.e2e.page.streams import Streams, save_turns, write_fragment

pytestmark = pytest.mark.slow


def test_no_fragment_replaces_a_stored_turn_unless_the_user_keeps_it(page):
    streams = save_turns(page, 2)
    saved = [("first", "A"), ("second", "B")]
    interruptions = [lambda _: page.click("#stop"), lambda _: reload(page), lambda stream: stream.cut()]
    for question in ("second", "rewritten"):
        for interrupt in interruptions:
            if question == "rewritten":
                send_edit(page, 0, question)
            else:
                page.click(".regenerate:visible")
            write_fragment(page, stream := streams.next())
            interrupt(stream)
            page.wait_for_selector(".provisional")
            page.wait_for_selector(SAVED)
            assert answers(page) == ["A", "B", "fragment"]
            assert stored_turns(page) == [[*saved, (question, "fragment")]]
    page.click(".keep")
    page.wait_for_selector(SAVED)
    assert stored_turns(page) == [[("rewritten", "fragment")]]
    page.click(".undo")
    page.wait_for_selector(SAVED)
    assert stored_turns(page) == [saved]


def test_an_answer_goes_on_behind_another_chat_and_its_file_stays_with_it(page):
    streams = save_turns(page, 2)
    page.click(".regenerate:visible")
    write_fragment(page, regenerated := streams.next())
    new_chat(page)
    attach(page, "secret.txt", b"secret")
    send(page, "with a file")
    with_file = streams.next()
    assert stored_turns(page) == [[("first", "A"), ("second", "B"), ("second", "")]]
    page.click("#list")
    page.wait_for_selector(".writing >> nth=1")
    page.keyboard.press("Escape")

    regenerated.finish(" and the rest")
    resume(page, "first")
    with_file.cut()
    page.wait_for_selector("#list:has-text('1 not saved')")
    assert answers(page) == ["A", "fragment and the rest"]
    send(page, "third")
    assert contents(streams.next().request) == ["first", "A", "second", "fragment and the rest", "third"]
    resume(page, "with a file")
    assert page.inner_text(".unanswered .user") == "with a file"
    assert "secret.txt" in page.inner_text(".unanswered .attached")


def test_a_file_beyond_the_servers_limit_is_refused_unsent_and_the_warning_stays(page):
    asked = answer_with(page, "A")
    page.set_input_files("#files", {"name": "large.log", "mimeType": "text/plain", "buffer": b"line\n" * 1_200_000})
    page.wait_for_selector("#file-problems:not(:empty)")
    attach(page, "small.txt", b"small")
    assert "large.log is too large: the server takes 4 MiB" in page.inner_text("#file-problems")
    say(page, "hello", 1)
    reload(page)
    assert answers(page) == ["A"]
    assert "large.log" not in str(asked)


def test_a_draft_its_file_and_a_rewritten_question_outlast_regenerate_and_a_reload(page):
    streams = save_turns(page, 2)
    page.fill("#prompt", "draft")
    attach(page, "notes.txt", b"notes")
    rewrite(page, 1, "rewritten")
    page.click(".regenerate:visible")
    streams.next().finish("C")
    page.click(".answered:has(:text-is('C')) .resume-edit")
    reload(page)
    assert page.input_value("#rewrite") == "rewritten"
    assert page.input_value("#prompt") == "draft"
    assert "notes.txt" in page.inner_text("#attachments")


def test_a_stopped_comparison_goes_on_with_its_complete_first_answer(page):
    streams = Streams(page)
    page.fill("#prompt", "first")
    page.click("#compare")
    streams.next().finish("complete")
    write_fragment(page, streams.next())
    page.click("#stop")
    page.click(".note .copy")
    page.press("#prompt", "ControlOrMeta+v")
    page.press("#prompt", "Enter")
    assert contents(streams.next().request) == ["first", "complete", "complete"]


def test_a_wrong_key_is_named_and_the_message_can_be_sent_again(page):
    page.reload()
    assert "~/.config/dspark/api-key" in page.inner_text("#login")
    page.wait_for_selector("#key:focus")
    for key, code_point in ((f"\u201c{API_KEY}\u201d", "201C"), ("a\u2013b", "2013"), (f"{API_KEY}\u200b", "200B")):
        page.fill("#key", key)
        page.wait_for_selector(f"#trouble:has-text('does not know this API key'):has-text('U+{code_point}')")
    send(page, "hello")
    page.wait_for_selector(".unanswered:has-text('API key')")
    enter_key(page)
    answer_with(page, "A")
    page.click(".retry")
    page.wait_for_selector(".turn:only-child .regenerate")


def test_a_chat_that_another_tab_deletes_says_so_and_stays_deleted(page):
    save_every_chat(page)
    answer_with(page, "A", "B")
    say(page, "first", 1)
    page.wait_for_selector(SAVED)
    delete(open_tab(page.context, page.url), "first")
    page.wait_for_selector("#save-note:has-text('Another tab has deleted')")
    say(page, "second", 2)
    reload(page)
    assert (page.inner_text("#save"), stored_turns(page)) == ("Save", [])
    page.click("#save")
    page.wait_for_selector(SAVED)
    assert stored_turns(page) == [[("first", "A"), ("second", "B")]]


def test_each_chat_keeps_its_model_and_each_answer_is_repeated_by_its_own(page):
    statuses = {"one": {"failed": False}, "two": {"failed": True, "error": "it was killed"}}
    cards = [{"id": name, "status": {"value": "unloaded", **status}} for name, status in statuses.items()]
    page.route("**/v1/models", lambda route: route.fulfill(json={"data": cards}))
    asked = answer_with(page, "A", "B", "A", "A")
    save_first_turn(page)
    page.select_option("#models", "two")
    page.wait_for_selector("#workers:has-text('has failed: it was killed')")
    assert page.locator("#models option").all_text_contents() == ["one", "two (failed)"]
    page.wait_for_selector(SAVED)
    new_chat(page)
    page.select_option("#models", "one")
    resume(page, "first")
    say(page, "second", 2)
    assert page.locator(".author:visible").all_text_contents() == [" · one", " · two"]
    page.click(".again >> nth=0")
    page.wait_for_selector(".verdict b")
    assert [request["model"] for request in asked] == ["one", "two", "one", "one"]
    assert page.is_visible(".turn:nth-child(2) .regenerate")


def test_a_full_context_and_an_overlong_system_prompt_are_named(page):
    page.fill("#temperature", "0")
    say(page, "hello", 1)
    assert "cut because the context of 256 tokens is full" in page.inner_text(".note")
    new_chat(page)
    page.fill("#system", "long " * 500)
    say(page, "Hi", 1)
    assert page.inner_text(".note").startswith("The system prompt leaves no room")


def test_a_double_click_neither_cancels_nor_sends_and_nor_do_spaces(page):
    streams = Streams(page)
    send(page, "  ")
    assert page.locator(".turn").count() == 0
    page.fill("#prompt", "hello")
    page.dblclick("#send")
    write_fragment(page, streams.next())
    page.fill("#prompt", "half typed")
    page.dblclick("#stop")
    assert (answers(page), page.input_value("#prompt")) == (["fragment"], "half typed")


def test_the_box_grows_and_numbers_formulas_and_arabic_are_shown_and_copied_rightly(page):
    height = page.locator("#prompt").bounding_box()["height"]
    page.fill("#prompt", "line\n" * 8)
    assert page.locator("#prompt").bounding_box()["height"] > 3 * height
    answer_with(page, "1998. So $\\frac{a}{b}$\n1999. Next\n\nمرحبا!\n\n$$\nx\n\n= y\n$$")
    say(page, "ما هذا؟", 1)
    page.wait_for_selector(".display .katex")
    direction = "node => getComputedStyle(node).direction"
    assert [page.eval_on_selector(selector, direction) for selector in (".user", ".markdown > p")] == ["rtl", "rtl"]
    number_width = """list => {
        const pen = Object.assign(new OffscreenCanvas(1, 1).getContext("2d"), { font: getComputedStyle(list).font });
        return pen.measureText("1998. ").width;
    }"""
    indent = page.locator("li").first.bounding_box()["x"] - page.locator(".answer").bounding_box()["x"]
    assert indent >= page.eval_on_selector("ol", number_width)
    page.focus("#messages")
    page.eval_on_selector(".answer", "answer => getSelection().selectAllChildren(answer)")
    page.keyboard.press("ControlOrMeta+c")
    page.press("#prompt", "ControlOrMeta+v")
    assert " ".join(page.input_value("#prompt").split()) == r"1998. So $\frac{a}{b}$ 1999. Next مرحبا! $$ x = y $$"


def test_reasoning_is_unfolded_while_it_grows_and_is_kept_but_not_sent_again(page):
    streams = Streams(page)
    send(page, "first")
    stream = streams.next()
    stream.write("Let me think", "reasoning")
    page.wait_for_selector(".thought[open] :text-is('Let me think')")
    stream.finish("A")
    page.wait_for_selector(".regenerate")
    reload(page)
    assert page.text_content(".thought:not([open]) p") == "Let me think"
    send(page, "second")
    assert contents(streams.next().request) == ["first", "A", "second"]


def test_the_keyboard_alone_sends_regenerates_saves_and_resumes(page):
    def press(selector):
        for _ in range(30):
            if page.evaluate("selector => document.activeElement.matches(selector)", selector):
                return page.keyboard.press("Enter")
            page.keyboard.press("Tab" if page.is_visible("#library") else "Shift+Tab")
        pytest.fail(f"the keyboard does not reach {selector}")

    answer_with(page, "A", "B")
    page.keyboard.type("first\n")
    page.wait_for_selector(".regenerate")
    press(".regenerate")
    page.wait_for_selector(".turn:has(.regenerate) :text-is('B')")
    page.wait_for_selector("#prompt:focus")
    press("#save")
    page.wait_for_selector(SAVED)
    press("#clear")
    press("#list")
    page.wait_for_selector("#library")
    press(".resume")
    page.wait_for_selector("#prompt:focus")
    assert answers(page) == ["B"]


def test_no_worker_is_said_to_be_up_while_the_server_does_not_answer(page):
    page.wait_for_selector("#workers b:text-is('up')")
    page.route("**/*", lambda route: route.abort())
    page.wait_for_selector("#workers:text-is('Unknown. The server does not answer.')")
