"""An edit erases no turn, no message is ignored, and the page says why an answer is missing. In Chromium."""

import random
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count

import pytest

from dspark_spark.page_files import FILES, FOLDER
from tests.e2e.operating.conftest import API_KEY
from tests.e2e.page.browsing import (
    SAVED,
    STORED,
    answer_with,
    answers,
    contents,
    new_chat,
    open_tab,
    questions,
    reload,
    resume,
    rewrite,
    save_every_chat,
    say,
    send,
    send_edit,
    stored_turns,
)
from tests.e2e.page.streams import Streams, save_turns, write_fragment
from tests.support.image_files import data_url, plain_file

pytestmark = pytest.mark.slow

THREE_TURNS = [("first", "A"), ("second", "B"), ("third", "C")]
PIXELS_TO_END = """async (box) => {
    for (const _ of [1, 2]) await new Promise(requestAnimationFrame);
    return box.scrollHeight - box.scrollTop - box.clientHeight;
}"""


def saved_turns(page):
    """Return the turns of the only saved chat, once the shown chat has been written."""
    page.wait_for_selector(SAVED)
    (turns,) = stored_turns(page)
    return turns


def finish(page, stream, text):
    stream.finish(text)
    page.wait_for_selector(f".answered .answer :text-is('{text}')")


def test_after_a_dismissed_edit_the_box_appends_and_the_rewrite_is_kept(page):
    streams = save_turns(page, 3)
    send_edit(page, 0, "rewritten")
    write_fragment(page, streams.next())
    page.click("#stop")
    page.click(".dismiss")
    send(page, "fourth")
    finish(page, streams.next(), "D")
    assert saved_turns(page) == [*THREE_TURNS, ("fourth", "D")]
    page.click(".resume-edit")
    assert page.input_value("#rewrite") == "rewritten"


def test_an_edit_and_a_regeneration_are_undone_and_redone_in_another_tab(page):
    streams = save_turns(page, 3)
    page.click(".regenerate:visible")
    finish(page, streams.next(), "D")
    send_edit(page, 0, "rewritten")
    finish(page, streams.next(), "E")
    send(page, "sequel")
    finish(page, streams.next(), "F")
    edited = [("rewritten", "E"), ("sequel", "F")]
    assert saved_turns(page) == edited

    other = open_tab(page.context, page.url)
    resume(other, "rewritten")
    other.click(".undo")
    assert answers(other) == ["A", "B", "D"]
    other.click(".undo")
    assert saved_turns(other) == THREE_TURNS
    other.click(".redo >> nth=0")
    assert saved_turns(other) == edited


def test_messages_that_are_sent_during_an_answer_are_queued_and_the_page_says_so(page):
    streams = Streams(page)
    send(page, "first")
    stream = streams.next()
    send(page, "second")
    assert page.get_by_role("status").filter(has_text="Your message is queued").is_visible()
    send(page, "third")
    assert (page.input_value("#prompt"), page.locator(".queued").count()) == ("", 2)
    stream.finish("A")
    streams.next().finish("B")
    assert contents(streams.next().request) == ["first", "A", "second", "B", "third"]
    assert page.inner_text("#delay-note") == ""


@pytest.mark.parametrize("is_edit", [False, True])
def test_stop_leaves_a_queued_message_and_the_box_as_they_were_typed(page, is_edit):
    streams = save_turns(page, 1)
    if is_edit:
        send_edit(page, 0, "stopped")
        write_fragment(page, streams.next())
    else:
        send(page, "stopped")
        streams.next()
    send(page, "queued")
    page.fill("#prompt", "typed")
    page.press("#prompt", "Escape")
    assert (questions(page), page.input_value("#prompt")) == (["first", "stopped", "queued"], "typed")
    assert page.locator(".running, .queued").count() == 0
    page.click(".retry >> nth=0")
    finish(page, streams.next(), "B")
    page.click(".retry")
    earlier = [] if is_edit else ["first", "A"]
    assert contents(streams.next().request) == [*earlier, "stopped", "B", "queued"]


def test_escape_keeps_each_rewrite_until_it_is_discarded(page):
    save_turns(page, 2)
    for index in (0, 1):
        rewrite(page, index, f"rewrite {index}")
        page.press("#rewrite", "Escape")
        assert page.is_visible(f".turn:nth-child({index + 1}) .resume-edit:focus")
    reload(page)
    assert questions(page) == ["first", "second"]
    for index in (0, 1):
        page.click(".resume-edit >> nth=0")
        assert page.input_value("#rewrite") == f"rewrite {index}"
        page.click("#discard-edit")
    assert page.locator(".edit").count() == 2


@pytest.mark.parametrize("is_edit", [False, True])
def test_what_was_sent_in_a_saved_chat_outlasts_its_tab(page, is_edit):
    streams = save_turns(page, 1)
    if is_edit:
        send_edit(page, 0, "sent")
    else:
        send(page, "sent")
    write_fragment(page, streams.next())
    send(page, "queued")
    page.wait_for_selector(SAVED)
    page.close()
    other = open_tab(page.context, page.url)
    assert resume(other, "first") == ["A", "", ""]
    assert questions(other) == ["first", "sent", "queued"]


def test_the_view_follows_an_answer_while_the_box_grows_unless_the_user_has_scrolled_up(page):
    streams = Streams(page)
    send(page, "first")
    stream = streams.next()

    def write_lines(last_line):
        stream.write("line\n\n" * 40 + last_line + "\n\n")
        page.wait_for_selector(f".answer :text-is('{last_line}')")
        return page.eval_on_selector("#messages", PIXELS_TO_END)

    write_lines("one")
    page.fill("#prompt", "pasted\n" * 5)
    assert page.eval_on_selector("#messages", PIXELS_TO_END) < 2
    assert write_lines("two") < 2
    page.eval_on_selector("#messages", "box => { box.scrollTop = 0; }")
    page.fill("#prompt", "pasted\n" * 8)
    write_lines("three")
    assert page.eval_on_selector("#messages", "box => box.scrollTop") == 0


def test_enter_after_the_api_key_only_connects(page):
    page.fill("#prompt", "not yet")
    page.reload()
    page.fill("#key", API_KEY)
    page.wait_for_selector("#model:not(:empty)")  # the key has been accepted
    page.keyboard.down("Enter")
    page.wait_for_selector("#prompt:focus")
    page.keyboard.down("Enter")  # it is still held, and repeats
    assert (questions(page), page.input_value("#prompt"), page.is_visible("#login")) == ([], "not yet", False)


def test_every_entity_stays_text(page):
    text = "a&nbsp;b &copy; &lt; &amp; &#169; &#xA9; [c](https://example.org/?d&copy;e)"
    answer_with(page, text)
    say(page, "first", 1)
    assert answers(page) == [text]


def test_an_answer_with_reasoning_is_saved_and_an_empty_one_says_why(page):
    streams = save_turns(page, 1)
    send(page, "second")
    stream = streams.next()
    stream.write("Too long a thought", "reasoning")
    stream.send({"choices": [{"delta": {}, "finish_reason": "length"}]})
    stream.finish()
    assert "the limit on tokens was reached during the reasoning" in page.inner_text(".unanswered .note")
    page.click(".retry")
    streams.next().finish("\n")
    page.wait_for_selector(".unanswered .note:has-text('the model ended it without any text')")

    page.click(".retry")
    stream = streams.next()
    stream.write("A short thought", "reasoning")
    finish(page, stream, "B")
    send_edit(page, 0, "rewritten")
    finish(page, streams.next(), "C")
    page.wait_for_selector(SAVED)
    reload(page)
    page.click(".undo")
    assert page.text_content(".thought p") == "A short thought"
    send(page, "third")
    assert contents(streams.next().request) == ["first", "A", "second", "B", "third"]


def test_an_image_is_changed_in_the_editor_and_comes_back_with_undo(page):
    def attach_image(form, colour):
        file = {"name": "image.png", "mimeType": "image/png", "buffer": plain_file(colour)}
        page.set_input_files(f"{form} [type=file]", file)
        page.wait_for_selector(f"{form} .attachment")

    save_every_chat(page)
    asked = answer_with(page, "Red.", "Blue.")
    attach_image("#ask", "red")
    say(page, "Which colour?", 1)
    page.click(".edit")
    page.click("#editor .attachment button")
    attach_image("#editor", "blue")
    assert page.locator("#ask .attachment").count() == 0
    page.click("#send-edit")
    page.wait_for_selector(".undo")
    red, blue = (data_url(plain_file(colour)) for colour in ("red", "blue"))
    assert [contents(request)[0][0]["image_url"]["url"] for request in asked] == [red, blue]
    page.wait_for_selector(SAVED)
    assert sorted(page.evaluate(STORED, "attachments")) == sorted([red, blue])
    reload(page)
    page.click(".undo")
    assert (page.get_attribute(".attached img", "src"), answers(page)) == (red, ["Red."])


def test_a_repetition_has_the_settings_of_its_turn(page):
    save_every_chat(page)
    asked = answer_with(page, "A", "A", "A")
    page.fill("#system", "be brief")
    say(page, "first", 1)
    page.fill("#system", "be long")
    page.fill("#length", "7")
    page.wait_for_selector(SAVED)
    reload(page)
    page.click(".again")
    page.wait_for_selector(".verdict b")
    assert [(contents(request), request.get("max_tokens")) for request in asked] == [(["be brief", "first"], None)] * 3


def test_a_download_marks_a_stopped_answer(page):
    streams = save_turns(page, 1)
    send(page, "second")
    write_fragment(page, streams.next())
    page.click("#stop")
    page.click("#list")
    with page.expect_download() as download:
        page.click(".listed-chat .download")
    transcript = download.value.path().read_text()
    assert transcript.endswith("\n\nfragment\n\n*[Stopped.]*\n")
    assert transcript.count("*[") == 1


class EndlessAnswers(BaseHTTPRequestHandler):
    """Serves the page, and holds the connection of each answer until the browser closes it."""

    def do_GET(self):
        scripted = {
            "/v1/models": b'{"data": [{"id": "m"}]}',
            "/ui/state": b'{"model": "m", "engine": {}}',
            "/ui/limits": b'{"max_text_bytes": 1000}',
        }
        name, media_type = FILES.get(self.path, (None, "application/json"))
        self.begin(media_type)
        self.wfile.write((FOLDER / name).read_bytes() if name else scripted.get(self.path.partition("?")[0], b"{}"))

    def do_POST(self):
        self.begin("text/event-stream")
        self.wfile.write(b'data: {"choices": [{"delta": {"content": "fragment"}}]}\n\n')
        self.rfile.read()

    def begin(self, media_type):
        self.send_response(200)
        self.send_header("content-type", media_type)
        self.end_headers()


def test_six_running_answers_are_not_taken_for_a_silent_server(browser):
    with ThreadingHTTPServer(("127.0.0.1", 0), EndlessAnswers) as server, browser.new_context() as context:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        page = context.new_page()
        page.goto(f"http://127.0.0.1:{server.server_port}")
        save_every_chat(page)
        for number in range(6):
            new_chat(page)
            if number == 5:  # the poll that will be held back need not take its ten seconds
                page.evaluate("() => { const { timeout } = AbortSignal; AbortSignal.timeout = () => timeout(500); }")
            send(page, f"question {number}")
            page.wait_for_selector(".running :text-is('fragment')")
        page.wait_for_selector("#workers:has-text('hold all of the browser')")
        assert page.inner_text("#trouble") == ""
        new_chat(page)
        send(page, "seventh")
        assert "Waiting for another answer to end" in page.inner_text(".running .notice")
        server.shutdown()


class RandomUser:
    """Presses whatever the page offers. Each word is new, and none is ever deleted, so all must stay to be found."""

    def __init__(self, page, seed):
        self.page = page
        self.draw = random.Random(seed)
        self.streams = Streams(page)
        self.new_words = (f"w{number}" for number in count())
        self.words = set()
        self.stream_by_chat = {}
        self.chat = 0
        self.steps = []

    def type_word(self, box):
        self.words.add(word := next(self.new_words))
        self.page.fill(box, f"{self.page.input_value(box)} {word}")

    def follow_answer(self):
        """Take the stream of an answer that has just begun, and perhaps write its first word."""
        if self.page.is_visible(".running") and self.chat not in self.stream_by_chat:
            self.stream_by_chat[self.chat] = stream = self.streams.next()
            if self.draw.random() < 0.5:
                write_fragment(self.page, stream)

    def type(self):
        self.type_word("#prompt")

    def send(self):
        self.type_word("#prompt")
        self.page.press("#prompt", "Enter")

    def edit(self, key):
        self.draw.choice(self.page.locator(".question button:visible").all()).click()
        self.type_word("#rewrite")
        self.page.press("#rewrite", key)

    def finish(self):
        self.words.add(word := next(self.new_words))
        self.stream_by_chat.pop(self.chat).finish(f" {word} ")
        self.page.wait_for_selector(f".answered .answer:has-text('{word}')")

    def stop(self):
        del self.stream_by_chat[self.chat]
        self.page.click("#stop")

    def press(self, selector):
        self.page.locator(f"{selector}:visible").first.click()

    def switch(self):
        self.page.click("#list")
        self.page.click(".resume:not([aria-current])")
        self.page.wait_for_selector("#library", state="hidden")
        self.chat = 1 - self.chat

    def reload(self):
        self.stream_by_chat.clear()
        reload(self.page)

    def step(self):
        """Do one thing. An action comes several times to make it likelier."""
        actions = [(self.type,), (self.send,), (self.switch,), (self.reload,)]
        if self.chat in self.stream_by_chat:
            actions += [(self.finish,), (self.stop,)] * 3
        else:
            actions += [(self.edit, "Enter")] * 4 + [(self.edit, "Escape")]
            buttons = [".dismiss"] * 8 + [".keep", ".retry", ".regenerate", ".undo", ".redo"]
            offered = {button for button in set(buttons) if self.page.locator(f"{button}:visible").count()}
            actions += [(self.press, button) for button in buttons if button in offered]
        action, *arguments = self.draw.choice(actions)
        self.steps.append(" ".join([action.__name__, *arguments]))
        action(*arguments)
        self.follow_answer()

    def find_lost_words(self):
        self.page.wait_for_selector(SAVED)
        self.page.evaluate("onpagehide()")
        stored = [self.page.evaluate(STORED, "chats"), self.page.evaluate("({ ...sessionStorage })")]
        return self.words - set(re.findall(r"w\d+", str(stored)))


def test_random_use_loses_no_typed_text_and_no_saved_turn(page):
    """`test_conversation_state.py` runs more sequences without a browser, and reaches each word by Undo and Redo."""
    save_every_chat(page)
    user = RandomUser(page, seed=0)
    for user.chat in (0, 1):
        new_chat(page)
        user.send()
        user.follow_answer()
        user.finish()
    for _ in range(45):
        user.step()
        assert user.find_lost_words() == set(), user.steps
    assert {"send", "edit Enter", "edit Escape", "stop", "press .dismiss", "switch", "reload"} <= set(user.steps)
