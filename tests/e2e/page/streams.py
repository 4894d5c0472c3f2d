"""Answers that a test writes piece by piece. Playwright's routes answer all at once, so this replaces `fetch`."""

from tests.e2e.page.browsing import SAVED, answer_with, save_first_turn, say

_REPLACE_FETCH = """{
    const realFetch = window.fetch;
    window.streams = [];
    window.fetch = async (path, options) => {
        if (!path.endsWith("completions")) return realFetch(path, options);
        options.signal.throwIfAborted();
        const start = (controller) => {
            const write = (text) => controller.enqueue(new TextEncoder().encode(text));
            const cut = () => controller.error(new Error("cut"));
            options.signal.addEventListener("abort", cut);
            streams.push({ request: JSON.parse(options.body), write, cut });
        };
        return new Response(new ReadableStream({ start }));
    };
}"""
_TAKE_STREAM = """async () => {
    for (let tries = 0; !streams.length && tries < 10_000; tries++) await new Promise((wake) => setTimeout(wake, 10));
    return streams.shift();
}"""
_SEND = "(stream, chunks) => stream.write(chunks.map((chunk) => `data: ${JSON.stringify(chunk)}\\n\\n`).join(''))"


class Streams:
    """The requests for answers that one tab makes from now on, also after a reload."""

    def __init__(self, page):
        self._page = page
        page.add_init_script(_REPLACE_FETCH)
        page.evaluate(f"() => {_REPLACE_FETCH}")

    def next(self):
        return Stream(self._page.evaluate_handle(_TAKE_STREAM))


class Stream:
    def __init__(self, handle):
        self._handle = handle
        self.request = handle.evaluate("stream => stream.request")

    def send(self, *chunks):
        self._handle.evaluate(_SEND, chunks)

    def write(self, text, field="content"):
        self.send({"choices": [{"delta": {field: text}}]})

    def finish(self, text=""):
        self.write(text)
        self.send({"choices": [], "usage": {"completion_tokens": 3}, "timings": {"predicted_ms": 500}})
        self._handle.evaluate("stream => stream.write('data: [DONE]\\n\\n')")

    def cut(self):
        """End the stream as a server does that dies."""
        self._handle.evaluate("stream => stream.cut()")


def save_turns(page, count):
    """Save a chat with the answers A, B and so on to "first", "second" and "third". Return the further streams."""
    answer_with(page, *"ABC"[:count])
    save_first_turn(page)
    for number, question in enumerate(["second", "third"][: count - 1], 2):
        say(page, question, number)
    page.wait_for_selector(SAVED)
    return Streams(page)


def write_fragment(page, stream):
    stream.write("fragment")
    page.wait_for_selector(".running :text-is('fragment')")
