"""The page in headless Chromium, which needs `chromium-headless-shell` or `chromium`, and the extra `browser`."""

import pytest

from tests.e2e.operating.conftest import deployment  # noqa: F401
from tests.e2e.page.browsing import TIMEOUT_MS, find_chromium, launch_chromium, open_tab


@pytest.fixture(scope="module")
def browser():
    if not find_chromium():
        pytest.skip("no chromium here")
    with pytest.importorskip("playwright.sync_api").sync_playwright() as driver:
        yield launch_chromium(driver)


@pytest.fixture
def server_url(deployment):  # noqa: F811
    return deployment.url


@pytest.fixture
def page(browser, server_url):
    """Open the page in a new profile. No tab may throw an error, or load anything foreign."""
    errors = []
    asked = []
    origin = server_url.replace("127.0.0.1", "other.test")  # as from another machine: no secure context
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT_MS)
        context.on("weberror", lambda event: errors.append(event.error))
        context.on("request", lambda request: asked.append(request.url))
        yield open_tab(context, origin)
    assert errors == []
    assert [url for url in asked if origin not in url or "fetched" in url] == []
