"""The model menu in Chromium, on a real server that has two models and room for one."""

import shutil

import httpx
import pytest

from tests.e2e.operating.conftest import API_KEY
from tests.e2e.page.browsing import SAVED, STORED, answer_with, reload, save_first_turn, say
from tests.support.processes import child

pytestmark = pytest.mark.slow


@pytest.fixture
def more_options():
    return []


@pytest.fixture
def server_url(packed_pair, tmp_path, more_options):
    for name in ("first", "second & last"):
        shutil.copytree(packed_pair.target, tmp_path / name)
    options = [f"--models-dir={tmp_path}", "--models-max=1", f"--api-key={API_KEY}", "--max-context=256"]
    with child("serve", "--port=0", "--threads=1", "--join-listen=off", *options, *more_options) as server:
        yield server.wait_for(r"^ready: (\S+)")


def test_a_message_loads_the_chosen_model_and_a_reload_keeps_the_choice(page):
    options = page.locator("#models option")
    page.select_option("#models", "second & last")
    page.wait_for_selector("#workers:text('not loaded')")
    assert options.all_text_contents() == ["first", "second & last"]
    page.fill("#length", "5")
    say(page, "hello", 1)
    page.wait_for_selector("#models option:text-is('second & last (loaded)')", state="attached")
    page.wait_for_selector("#rounds .round")

    page.select_option("#models", "first")
    reload(page)
    say(page, "more", 2)
    page.wait_for_selector("#models option:text-is('first (loaded)')", state="attached")
    assert options.all_text_contents() == ["first (loaded)", "second & last"]
    assert page.inner_text(".turn:last-child .note span").endswith(" · first")


@pytest.mark.parametrize("more_options", [["--sleep-idle-seconds=0"]])
def test_a_message_loads_its_model_once(page, server_url):
    page.select_option("#models", "first")
    page.fill("#length", "5")
    say(page, "hello", 1)
    assert "tokens/s" in page.inner_text(".note")
    card = httpx.get(f"{server_url}/v1/models/first", headers={"x-api-key": API_KEY}, timeout=60).json()
    assert card["status"]["loads"] == 1


def test_a_choice_in_the_menu_changes_the_model_of_a_saved_chat(page):
    answer_with(page, "A", "B")
    page.select_option("#models", "first")
    save_first_turn(page)
    page.select_option("#models", "second & last")
    say(page, "more", 2)
    page.wait_for_selector(SAVED)
    assert page.evaluate(STORED, "chats")[0]["model"] == "second & last"
