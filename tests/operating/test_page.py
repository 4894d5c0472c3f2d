"""The page in headless Chromium: needs `chromium` on PATH and the extra `browser`."""

import json
import shutil

import pytest

from tests.operating.conftest import API_KEY

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("chromium"), reason="no chromium here")]

OFFLINE = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-quic",
    "--disable-gpu",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


@pytest.fixture
def page(deployment):
    with pytest.importorskip("playwright.sync_api").sync_playwright() as driver:
        page = driver.chromium.launch(executable_path=shutil.which("chromium"), args=OFFLINE).new_page()
        page.set_default_timeout(120_000)
        errors, asked = [], []
        page.on("pageerror", lambda error: errors.append(error))
        page.on("request", lambda request: asked.append(request.url))
        page.goto(deployment.url)
        page.fill("#key", API_KEY)
        yield page
    assert errors == []
    assert [url for url in asked if deployment.url not in url] == []


def send(page, text, max_tokens):
    page.click("#clear")
    page.fill("#length", str(max_tokens))
    page.fill("#prompt", text)
    page.press("#prompt", "Enter")
    return page.inner_text(".note:not(:empty)")


def test_colours_follow_the_tokens_and_a_cut_stream_is_said(page):
    origins = {"token_ids": [0, 1, 2], "from_draft": [True, True, False]}
    chunk = {"choices": [{"delta": {"content": "né <b>x</b> end"}, "dspark": origins}]}
    page.route("**/token-lengths", lambda route: route.fulfill(json=[3, 9, 4]))
    page.route("**/completions", lambda route: route.fulfill(body=f"data: {json.dumps(chunk)}\n\n"))
    assert send(page, "hello", 5) == "The answer was cut off."
    assert page.text_content(".answer") == "né <b>x</b> end"
    assert page.locator(".answer mark").all_text_contents() == ["né", " <b>x</b>"]


def test_chat_rounds_trace_and_a_lost_worker(page, deployment):
    assert "256" in send(page, "long " * 500, 5)
    assert "drafts accepted" in send(page, "hello", 60)
    for stage in ("drafter", "link", "verify"):
        page.wait_for_selector(f"#rounds i.{stage}", state="attached")
    with page.expect_download() as download:
        page.click("#trace")
    assert "verify" in {one["name"] for one in json.loads(download.value.path().read_text())["traceEvents"]}
    assert page.inner_text("#workers b") == "up"
    deployment.worker.process.kill()
    page.wait_for_selector("#workers :text('nobody listens')")
    page.wait_for_selector("#alarms :text('pool_degraded')")
