"""The bar for a long prefill on the page, in Chromium."""

import pytest

pytestmark = pytest.mark.slow

# Playwright's routes answer all at once, so the test feeds the page's stream itself.
SCRIPTED_STREAM = """() => {
    const realFetch = window.fetch;
    window.fetch = async (path, options) => {
        if (!path.endsWith("completions")) return realFetch(path, options);
        window.asked = JSON.parse(options.body);
        const encoder = new TextEncoder();
        const start = (controller) => {
            window.send = (chunk) => controller.enqueue(encoder.encode(`data: ${JSON.stringify(chunk)}\\n\\n`));
            options.signal.onabort = () => controller.error(new Error("aborted"));
        };
        return new Response(new ReadableStream({ start }));
    };
}"""


def report(processed_tokens):
    progress = {"total": 6000, "cache": 1000, "processed": processed_tokens, "time_ms": 2000}
    return {"choices": [{"delta": {}}], "prompt_progress": progress}


def ask(page):
    page.evaluate(SCRIPTED_STREAM)
    page.fill("#prompt", "hello")
    page.press("#prompt", "Enter")
    page.wait_for_selector("#stop")
    page.evaluate("async () => { while (!window.send) await new Promise((resolve) => setTimeout(resolve, 10)); }")
    assert page.evaluate("asked.return_progress")


def send(page, *chunks):
    page.evaluate("chunks => chunks.forEach(send)", chunks)


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_long_prefill_has_a_bar_until_it_ends(page, is_stopped):
    ask(page)
    send(page, report(1000), report(2000))
    assert page.inner_text(".prefill") == "Prefill: 2,000 of 6,000 prompt tokens (33%) · 1,000 cached · 500 tokens/s"
    assert page.get_attribute(".prefill progress", "value") == "2000"
    if is_stopped:
        page.click("#stop")
    else:
        send(page, report(6000))
    page.wait_for_selector(".prefill", state="detached")


def test_a_short_prefill_has_no_bar(page):
    ask(page)
    send(page, report(1000), report(6000), {"choices": [{"delta": {"content": "fine"}}]})
    page.wait_for_selector(".answer :text-is('fine')")
    page.evaluate("new Promise((resolve) => setTimeout(resolve, 1100))")  # the page's own timer would have come first
    assert page.locator(".prefill").count() == 0
