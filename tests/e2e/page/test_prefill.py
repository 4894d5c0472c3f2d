"""The bar for a long prefill on the page, in Chromium."""

import pytest

from tests.e2e.page.browsing import send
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
