"""Chatting on the page, in Chromium."""

import json

import pytest

from tests.e2e.operating.conftest import API_KEY
from tests.e2e.page.browsing import (
    STATE_WITH_IMAGES,
    answer_with,
    attach,
    delete,
    enter_key,
    new_chat,
    reload,
    rewrite,
    say,
    send_edit,
)
from tests.support.image_files import data_url, plain_file
from tests.support.markdown_texts import DEEP, HOSTILE, TOUR

pytestmark = pytest.mark.slow

COPIED = "all => all.map(one => (getSelection().selectAllChildren(one), `${getSelection()}`.trimEnd()))"


def send(page, text, max_tokens):
    page.fill("#length", str(max_tokens))
    page.fill("#prompt", text)
    page.press("#prompt", "Enter")
    return page.inner_text(".note:not(:empty)")


@pytest.mark.parametrize(("width", "height"), [(320, 568), (360, 640), (375, 667), (390, 664), (667, 375), (844, 390)])
def test_on_a_phone_nothing_covers_send_and_a_long_chat_scrolls(page, width, height):
    is_on_top = """button => {
        button.scrollIntoView({ block: "center" });
        const box = button.getBoundingClientRect();
        return document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2) === button;
    }"""
    page.set_viewport_size({"width": width, "height": height})
    assert page.eval_on_selector("#send", is_on_top)
    chunk = {"choices": [{"delta": {"content": "word " * 900}}]}
    page.route("**/completions", lambda route: route.fulfill(body=f"data: {json.dumps(chunk)}\n\n"))
    say(page, "hello", 1)
    assert page.eval_on_selector("#send", is_on_top)
    min_height = 0.6 * height if height > width else 80
    assert min_height < page.locator("#messages").bounding_box()["height"] < height
    assert page.evaluate("document.documentElement.scrollWidth") <= width


def test_colours_follow_the_tokens_and_a_cut_stream_is_said(page):
    origins = {"token_bytes": [3, 9, 4], "from_draft": [True, True, False]}
    chunk = {"choices": [{"delta": {"content": "né <b>x</b> end"}, "dspark": origins}]}
    page.route("**/completions", lambda route: route.fulfill(body=f"data: {json.dumps(chunk)}\n\n"))
    assert send(page, "hello", 5) == "The answer was cut off."
    assert page.text_content(".answer") == "né <b>x</b> end"
    assert page.locator(".answer mark").all_text_contents() == ["né <b>x</b>"]


def test_a_thought_is_shown_apart_and_with_its_drafts(page):
    origins = {"token_bytes": [1, 1], "from_draft": [True, False]}
    choices = [{"delta": {"reasoning": "ab"}, "dspark": origins}, {"delta": {"reasoning": "c", "content": "d"}}]
    events = "".join(f"data: {json.dumps({'choices': [choice]})}\n\n" for choice in choices)
    page.route("**/completions", lambda route: route.fulfill(body=events))
    send(page, "hello", 5)
    parts = (".answer > .markdown", ".thought p", ".thought mark")
    assert [page.text_content(part) for part in parts] == ["d", "abc", "a"]
    assert not page.is_visible(".thought p")
    page.click("summary")
    assert page.is_visible(".thought p")


def test_an_example_is_asked_with_the_servers_defaults_and_code_is_shown_as_code(page):
    text = "Use `a<b` **now**:\n```python\nif a ** b ** c:\n\n    `x`\n```\n2**3 and 2**4\n````\n```\nopen"
    asked = answer_with(page, text, "next")
    assert "draft" in page.inner_text("#welcome p")
    example = page.inner_text("#examples button >> nth=0")
    page.click("#examples button >> nth=0")
    assert "tokens/s · 3 tokens in" in page.inner_text(".note:not(:empty)")
    assert not page.is_visible("#welcome")
    assert {"enable_thinking", "max_tokens"} & asked[0].keys() == set()
    assert page.locator(".answer pre").evaluate_all(COPIED) == ["if a ** b ** c:\n\n    `x`", "```\nopen"]
    assert page.locator(".answer code, .answer strong").all_inner_texts() == ["a<b", "now"]
    page.fill("#prompt", "more")
    page.press("#prompt", "Enter")
    page.wait_for_selector(".note:not(:empty) >> nth=1")
    assert [message["content"] for message in asked[1]["messages"]] == [example, text, "more"]
    new_chat(page)


def test_hostile_markdown_makes_no_link_no_picture_and_no_request(page):
    answer_with(page, "\n\n".join([HOSTILE, *DEEP.values()]))
    send(page, "hello", 5)
    assert page.locator(".answer :is(a, img, script, iframe, style, meta, b, [onerror], [onclick])").count() == 0
    assert (page.title(), page.text_content(".answer").count("bottom")) == ("dspark", len(DEEP))
    with pytest.raises(Exception, match="TrustedHTML"):
        page.evaluate("document.body.innerHTML = '<b>'")


def test_code_and_answer_are_copied_over_plain_http(page):
    answer_with(page, TOUR)
    send(page, "hello", 5)
    assert not page.evaluate("isSecureContext")
    for button, text in (("figure .copy", "if a < b:\n    return a"), (".note .copy", TOUR)):
        page.click(button)
        page.fill("#prompt", "")
        page.press("#prompt", "ControlOrMeta+v")
        assert page.input_value("#prompt") == text


def test_a_reload_keeps_the_chat_but_not_the_key_and_delete_erases_it(page):
    page.fill("#system", "be brief")
    page.fill("#temperature", "0")
    send(page, "hello", 40)
    page.click(".again")
    page.wait_for_selector(".verdict b")
    before = page.inner_html("#messages")
    page.reload()
    page.wait_for_selector(".verdict b")
    assert "<mark>" in before
    assert page.inner_html("#messages") == before
    stored = "JSON.stringify([sessionStorage, localStorage, document.cookie])"
    assert (page.input_value("#key"), API_KEY in page.evaluate(stored)) == ("", False)
    other = page.context.new_page()
    other.goto(page.url)
    other.wait_for_selector("#welcome")
    enter_key(page)
    asked = answer_with(page, "two")
    say(page, "more", 3)
    assert [message["role"] for message in asked[0]["messages"]] == ["system", "user", "assistant", "user"]
    delete(page, "hello")
    assert "hello" not in page.evaluate(stored)


def test_a_browser_without_room_says_so_and_chats_on(page):
    page.evaluate("() => { Storage.prototype.setItem = () => { throw new Error('full') } }")
    assert "tokens/s" in send(page, "hello", 5)
    assert "a reload would lose" in page.inner_text("#save-note .bad")


def test_editing_and_regenerating_replace_turns_unless_no_answer_comes(page):
    asked = answer_with(page, "A", "B", "C", "D", None)
    say(page, "a", 1)
    say(page, "b", 2)
    page.click(".regenerate:visible")
    page.wait_for_selector(".turn:has(.answer :text-is('C')) .note:not(:empty)")
    assert page.locator(".answer").all_inner_texts() == ["A", "C"]
    send_edit(page, 0, "d")
    page.click(".regenerate")
    page.wait_for_selector(".note .bad")
    assert page.locator(".answer").all_inner_texts() == ["D", ""]
    sent = ["".join(message["content"] for message in body["messages"]) for body in asked]
    assert sent == ["a", "aAb", "aAb", "d", "d"]


def test_a_failed_replacement_is_tried_again_in_the_same_place(page):
    asked = answer_with(page, "A", "B", None, None, "C", None, "D")
    say(page, "a", 1)
    say(page, "b", 2)
    for _ in range(2):
        page.click(".regenerate:visible")
        page.wait_for_selector(".provisional .bad")
    page.click(".regenerate:visible")
    page.wait_for_selector(".turn:has(.answer :text-is('C')) .note:not(:empty)")
    assert page.locator(".answer").all_inner_texts() == ["A", "C"]
    send_edit(page, 0, "d")
    page.click(".provisional .retry")
    page.wait_for_selector(".turn:only-child:has(.answer :text-is('D'))")
    sent = ["".join(message["content"] for message in body["messages"]) for body in asked]
    assert sent == ["a", *["aAb"] * 4, "d", "d"]


def test_keys_that_end_a_composition_neither_send_nor_cancel_an_edit(page):
    answer_with(page, "A")
    say(page, "a", 1)
    rewrite(page, 0, "明日の天気")
    for key in ("Enter", "Escape"):  # as in Safari, where `isComposing` is already false
        page.dispatch_event("#rewrite", "keydown", {"key": key, "keyCode": 229})
        assert page.is_visible("#editor")


def test_the_plain_view_has_neither_draft_colours_nor_traces_and_is_remembered(page):
    page.fill("#temperature", "0")
    send(page, "hello", 40)
    page.select_option("#colours", "plain")
    reload(page)
    assert page.is_hidden("#rounds")
    assert page.is_hidden("#draft-legend")
    backgrounds = page.locator(".answer mark").evaluate_all(
        "all => all.map(one => getComputedStyle(one).backgroundColor)"
    )
    assert set(backgrounds) == {"rgba(0, 0, 0, 0)"}
    assert page.locator("#chat").bounding_box()["width"] > 0.9 * page.viewport_size["width"]


@pytest.mark.parametrize(("second", "said"), [("one", "No drafts were used"), ("two", "The texts differ")])
def test_a_comparison_claims_only_what_happened(page, second, said):
    asked = answer_with(page, "one", second)
    page.fill("#prompt", "hello")
    page.click("#compare")
    assert said in page.inner_text(".verdict b")
    assert {name for name in asked[0] if asked[0][name] != asked[1][name]} == {"dspark_speculate", "cache_salt"}
    assert [body["dspark_speculate"] for body in asked] == [False, True]


def test_the_bars_of_a_comparison_have_room_in_any_window(page):
    answer_with(page, "one", "one")
    page.fill("#prompt", "hello")
    page.click("#compare")
    page.wait_for_selector(".verdict b")
    for width in (375, 600, 800, 820, 900, 1000, 1200):
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate("document.querySelector('.run .bar').clientWidth") >= 60, width
    assert page.locator(".rate").first.evaluate("node => getComputedStyle(node).display") != "none"


def test_the_gain_of_copies_is_called_so(page):
    counts = {"from_workers": {"verified": 0, "accepted": 0}, "from_copies": {"verified": 4, "accepted": 3}}
    speculation = {"verified": 4, "accepted": 3, "mean_tokens_per_step": 2, **counts}
    last = {"choices": [], "usage": {"completion_tokens": 3}, "speculation": speculation}
    chunks = [{"choices": [{"delta": {"content": "abc"}}]}, last | {"timings": {"predicted_ms": 500}}]
    events = "".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks)
    page.route("**/completions", lambda route: route.fulfill(body=f"{events}data: [DONE]\n\n"))
    page.fill("#prompt", "hello")
    page.click("#compare")
    assert "with prompt lookup alone" in page.inner_text(".verdict b")
    assert "3 of 4 drafts accepted, all from prompt lookup" in page.inner_text(".note")


def test_a_sampled_answer_is_the_same_without_and_with_drafts(page):
    page.fill("#temperature", "1")
    assert "tokens/s" in send(page, "hello", 40)
    # With a random seed, the answer may end before any draft is accepted.
    page.evaluate("() => { crypto.getRandomValues = (values) => values.map((_, index) => 26 + index); }")
    page.click(".again")
    assert "The text is the same" in page.inner_text(".verdict:has(b)")
    alone, drafted = (page.locator(".texts .answer").nth(index) for index in (0, 1))
    assert alone.text_content() == drafted.text_content() != ""
    assert (alone.locator("mark").count(), drafted.locator("mark").count() > 0) == (0, True)
    assert [time.endswith(" s") for time in page.locator(".time").all_inner_texts()] == [True, True]


def test_chat_rounds_trace_and_a_lost_worker(page, deployment):
    assert "256" in send(page, "long " * 500, 5)
    new_chat(page)
    assert "drafts accepted" in send(page, "hello", 60)
    for stage in ("drafter", "link", "verify"):
        page.wait_for_selector(f"#rounds i.{stage}", state="attached")
    with page.expect_download() as download:
        page.click("#trace")
    assert "verify" in {one["name"] for one in json.loads(download.value.path().read_text())["traceEvents"]}
    assert page.inner_text("#workers b") == "up"
    page.wait_for_selector("#workers dt:text('accepted') + dd:text('%')")
    assert not page.is_visible("#raised")
    deployment.worker.process.kill()
    page.wait_for_selector("#workers :text('nobody listens')")
    page.wait_for_selector("#alarms :text('pool_degraded')")


GIVE_FILE = """([kind, bytes, type]) => {
    const files = new DataTransfer();
    files.items.add(new File([new Uint8Array(bytes)], "<b>file</b>", { type }));
    const options = { bubbles: true, cancelable: true, clipboardData: files, dataTransfer: files };
    document.querySelector("#prompt").dispatchEvent(new (kind === "paste" ? ClipboardEvent : DragEvent)(kind, options));
}"""


def test_images_are_pasted_dropped_attached_and_kept_with_their_message(page):
    sent = []

    def answer(route):
        sent.append(route.request.post_data_json["messages"])
        chunk = {"choices": [{"delta": {"content": "Red."}}], "usage": {"completion_tokens": 1}}
        route.fulfill(body=f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n")

    def wait_for_answer(count):
        page.wait_for_selector(f".turn:nth-child({count}) .regenerate")

    page.route("**/completions", answer)
    page.route("**/ui/state?*", lambda route: route.fulfill(json=STATE_WITH_IMAGES))
    red, green, blue = map(plain_file, ("red", "green", "blue"))
    page.evaluate(GIVE_FILE, ["paste", list(red), "image/png"])
    page.wait_for_selector(".attachment")
    page.evaluate(GIVE_FILE, ["drop", list(green), "image/png"])
    page.wait_for_selector(".attachment:nth-child(2)")
    with page.expect_file_chooser() as chooser:
        page.click("#attach")
    chooser.value.set_files({"name": "blue.png", "mimeType": "image/png", "buffer": blue})
    page.wait_for_selector(".attachment:nth-child(3)")
    page.evaluate(GIVE_FILE, ["drop", list(b"%PDF-1.7"), "application/pdf"])
    assert page.inner_text("#file-problems:not(:empty)").startswith("<b>file</b> is neither Unicode text nor a PNG")
    page.click(".attachment:nth-child(2) button")

    page.click("#send")  # images alone are a message
    wait_for_answer(1)
    images = [{"type": "image_url", "image_url": {"url": data_url(file)}} for file in (red, blue)]
    first = {"role": "user", "content": [*images, {"type": "text", "text": ""}]}
    assert sent == [[first]]

    reload(page)
    page.wait_for_selector(".attached img:nth-child(2)")
    page.click(".regenerate")
    wait_for_answer(1)
    page.fill("#prompt", "Sure?")
    page.click("#send")
    wait_for_answer(2)
    assert sent[1:] == [
        [first],
        [first, {"role": "assistant", "content": "Red."}, {"role": "user", "content": "Sure?"}],
    ]

    page.click(".turn:first-child .edit")
    assert page.locator(".attachment").count() == 2
    page.click("#close-edit")
    assert page.locator(".attachment").count() == 0


def test_a_server_without_images_says_why_and_the_message_is_not_lost(page):
    page.wait_for_selector("#model:not(:empty)")
    assert page.is_hidden("#models")
    page.evaluate(GIVE_FILE, ["paste", list(plain_file()), "image/png"])
    page.wait_for_selector(".attachment")
    page.fill("#prompt", "What is this?")
    page.press("#prompt", "Enter")
    note = page.inner_text(".note:not(:empty)")
    assert "it takes no images, because" in note
    assert "messages[" not in note
    page.click(".unanswered .edit")
    page.click("#editor .attachment button")
    asked = answer_with(page, "A")
    page.click("#send-edit")
    page.wait_for_selector(".answered:only-child")
    assert asked[0]["messages"] == [{"role": "user", "content": "What is this?"}]


def test_a_text_file_is_sent_with_its_name_and_kept_with_its_message(page):
    asked = answer_with(page, "A", "B")
    attach(page, "notes.txt", "café\r\n```\r\n".encode("utf-16"))
    say(page, "Why?", 1)
    reload(page)
    say(page, "Sure?", 2)
    assert [body["messages"][0]["content"] for body in asked] == ["File: notes.txt\n````\ncafé\n```\n````\n\nWhy?"] * 2


def test_a_phone_reaches_the_reasoning_switch(page):
    asked = answer_with(page, "A", "B")
    page.set_viewport_size({"width": 375, "height": 667})
    page.click("#unfold")
    for turn, choice in enumerate(["off", "on"], 1):
        page.select_option("#reasoning", choice)
        say(page, "hello", turn)
    assert [body["enable_thinking"] for body in asked] == [False, True]


def test_sampling_is_left_to_the_server_or_the_user_and_the_note_comes_once(page):
    defaults = {"sampling": {"temperature": 0.8, "top_k": 40}, "note": "<b>Small</b>: try `dspark ls`."}
    page.route("**/props?*", lambda route: route.fulfill(json={"dspark_chat": defaults}))
    asked = answer_with(page, "A", "B")
    reload(page)
    assert page.inner_text("#model-note:not(:empty)") == "<b>Small</b>: try dspark ls."
    say(page, "a", 1)
    reload(page)
    page.fill("#temperature", "0")
    say(page, "b", 2)
    assert page.is_hidden("#model-note")
    assert [(body.get("temperature"), body["dspark_chat"]) for body in asked] == [(None, True), (0, True)]


def test_a_chat_outlasts_the_real_context_and_says_what_it_dropped(page):
    page.fill("#temperature", "0")
    page.fill("#length", "8")
    for turn in range(1, 17):
        say(page, f"hello {turn}", turn)
    assert page.locator(".note .bad").count() == 0
    notices = page.locator(".turn .notice:visible").all_inner_texts()
    assert 1 <= len(notices) <= 6
    assert "no longer sees the first" in notices[0]
    page.fill("#length", "")
    with page.expect_response(lambda response: "continue_final_message" in (response.request.post_data or "")):
        say(page, "go on", 17)
    assert page.locator(".note .bad").count() == 0
