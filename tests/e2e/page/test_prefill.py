"""What the page shows before the first token, in Chromium: the wait in the queue, and the bar for a long prefill."""

import pytest

from tests.e2e.page.browsing import STATE_WITH_IMAGES, send
from tests.e2e.page.streams import Streams

pytestmark = pytest.mark.slow


def report(processed_tokens):
    progress = {"total": 6000, "cache": 1000, "processed": processed_tokens, "time_ms": 2000}
    return {"choices": [{"delta": {}}], "prompt_progress": progress}


def ask(page):
    streams = Streams(page)
    send(page, "hello")
    stream = streams.next()
    assert stream.request["return_progress"]
    return stream


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_long_prefill_has_a_bar_until_it_ends(page, is_stopped):
    stream = ask(page)
    stream.send(report(1000), report(2000))
    assert page.inner_text(".prefill") == "Prefill: 2,000 of 6,000 prompt tokens (33%) · 1,000 cached · 500 tokens/s"
    assert page.get_attribute(".prefill progress", "value") == "2000"
    if is_stopped:
        page.click("#stop")
    else:
        stream.send(report(6000))
    page.wait_for_selector(".prefill", state="detached")


def test_a_short_prefill_has_no_bar(page):
    stream = ask(page)
    stream.send(report(1000), report(6000), {"choices": [{"delta": {"content": "fine"}}]})
    page.wait_for_selector(".answer :text-is('fine')")
    page.evaluate("new Promise((resolve) => setTimeout(resolve, 1100))")  # the page's own timer would have come first
    assert page.locator(".prefill").count() == 0


@pytest.mark.parametrize("first_output", [report(1000), {"choices": [{"delta": {"content": "fine"}}]}])
def test_a_queued_message_says_so_until_its_answer_begins(page, deployment, first_output):
    engine = deployment.client.get("/ui/state").json()["engine"]
    page.route("**/ui/state?*", lambda route: route.fulfill(json=STATE_WITH_IMAGES | {"engine": engine}))
    stream = ask(page)
    page.wait_for_event("requestfinished", lambda request: "ui/state" in request.url)
    assert page.text_content(".turn .notice") == ""

    engine["load"] |= {"running": 4, "waiting": 2}
    assert page.inner_text(".turn .notice:visible") == "Waiting in the server's queue… Requests: 4 running, 2 waiting."
    stream.send({"choices": [{"delta": {}}]})  # a heartbeat
    engine["load"]["waiting"] = 3
    page.wait_for_selector(".turn .notice:has-text('3 waiting')")
    stream.send(first_output)  # the queue stays, but now holds only other requests
    page.wait_for_selector(".turn .notice", state="hidden")
