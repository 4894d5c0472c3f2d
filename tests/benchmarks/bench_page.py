"""Measures how fast the chat page opens a saved chat of 1,000 turns, and how smoothly an answer streams into it.

    python -m tests.benchmarks.bench_page

It needs `chromium` and the extra `browser`. The server is scripted, so only the page is measured.
"""

import argparse
import statistics

from playwright.sync_api import sync_playwright

from dspark_spark.page_files import FILES, FOLDER
from tests.e2e.page.browsing import launch_chromium
from tests.e2e.page.streams import Streams
from tests.support.markdown_texts import TOUR

ORIGIN = "http://127.0.0.1:1"  # never contacted: `serve` answers every request
STREAMED_TOKENS = 500
TOKEN_INTERVAL_MS = 10
SCRIPTED = {
    "/v1/models": {"data": [{"id": "scripted"}]},
    "/ui/state": {"model": "scripted", "engine": {}},
    "/ui/limits": {"max_text_bytes": 2**22, "max_image_bytes": 2**26},
}
STORE = """async ([count, text]) => {
    const { writeChat } = await import("./ui/chat_store.mjs");
    const pieces = text.match(/[^]{1,12}/g).map((piece, index) => ["text", piece, index % 2 > 0]);
    const result = { seconds: 1, usage: { completion_tokens: 100 } };
    const turn = (_, index) => ({ question: `Question ${index}`, answers: [pieces], results: [result] });
    const turns = JSON.parse(JSON.stringify(Array.from({ length: count }, turn)));
    await writeChat({ id: "long", revision: "1", title: "Long", turns }, [], false);
}"""
OPEN = """async (count) => {
    const began = performance.now();
    const painted = async (isReady) => {
        while (!isReady()) await new Promise(requestAnimationFrame);
        await new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));
        return performance.now() - began;
    };
    const { children } = document.querySelector("#messages");
    document.querySelector(".resume").click();
    return [await painted(() => children.length), await painted(() => children.length === count)];
}"""
STREAM = """async ([text, tokens, intervalMs]) => {
    while (!streams.length) await new Promise(requestAnimationFrame);
    const pieces = text.match(/[^]{1,4}/g);
    const frameTimes = [];
    let isStreaming = true;
    const noteFrame = () => isStreaming && frameTimes.push(performance.now()) && requestAnimationFrame(noteFrame);
    requestAnimationFrame(noteFrame);
    for (let index = 0; index < tokens; index++) {
        const delta = { content: pieces[index % pieces.length] };
        streams[0].write(`data: ${JSON.stringify({ choices: [{ delta }] })}\\n\\n`);
        await new Promise((resolve) => setTimeout(resolve, intervalMs));
    }
    isStreaming = false;
    return frameTimes.slice(1).map((time, index) => time - frameTimes[index]);
}"""


def serve(route):
    path = route.request.url.removeprefix(ORIGIN).partition("?")[0]
    if path in FILES:
        name, media_type = FILES[path]
        route.fulfill(path=FOLDER / name, content_type=media_type)
    else:
        route.fulfill(json=SCRIPTED.get(path, {}))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=1000)
    turns = parser.parse_args().turns
    with sync_playwright() as driver:
        page = launch_chromium(driver).new_page()
        page.route("**/*", serve)
        page.goto(ORIGIN)
        page.evaluate(STORE, [turns, TOUR])
        Streams(page)
        page.click("#list")
        page.wait_for_selector(".resume")
        session = page.context.new_cdp_session(page)
        session.send("Performance.enable", {"timeDomain": "threadTicks"})

        def read_cpu_ms():
            metrics = session.send("Performance.getMetrics")["metrics"]
            return 1000 * next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration")

        usable_ms, whole_ms = page.evaluate(OPEN, turns)
        print(f"{turns} turns of {len(TOUR)} characters: shown after {usable_ms:.0f} ms")
        print(f"all earlier turns are there after {whole_ms:.0f} ms, with {read_cpu_ms():.0f} ms of CPU time")
        page.fill("#prompt", "more")
        page.press("#prompt", "Enter")
        cpu_before_ms = read_cpu_ms()
        gaps_ms = page.evaluate(STREAM, [TOUR, STREAMED_TOKENS, TOKEN_INTERVAL_MS])
        frame_cpu_ms = (read_cpu_ms() - cpu_before_ms) / len(gaps_ms)
        print(f"streaming: {frame_cpu_ms:.1f} ms of CPU time for each of {len(gaps_ms)} frames")
        print(f"between frames: median {statistics.median(gaps_ms):.0f} ms, longest {max(gaps_ms):.0f} ms")


if __name__ == "__main__":
    main()
