"""Runs Open WebUI, and uses its page as a person would."""

import shlex
import subprocess
from contextlib import contextmanager

import httpx

from tests.e2e.clients.programs import TIMEOUT_S, is_ready, make_environment
from tests.support.processes import wait_until

URL = "http://127.0.0.1:8080"


def parse_exports(block):
    """Return the variables that a block of `export` commands sets."""
    words = shlex.split(block, comments=True)
    return dict(word.split("=", 1) for word in words if word != "export")


@contextmanager
def run_open_webui(program, home, settings):
    """Run a new installation without a login, and yield a client of its API. Its log is `open-webui.log` in `home`."""
    own_settings = {"DATA_DIR": str(home), "WEBUI_AUTH": "false", "OFFLINE_MODE": "true"}
    environment = make_environment(home) | own_settings | settings
    command = [program, "serve", "--host", "127.0.0.1"]
    log_path = home / "open-webui.log"
    with log_path.open("w") as log:
        process = subprocess.Popen(command, cwd=home, env=environment, stdout=log, stderr=subprocess.STDOUT)
    try:
        wait_until(lambda: process.poll() is not None or is_ready(f"{URL}/health"), TIMEOUT_S, 1)
        assert process.poll() is None, log_path.read_text()
        with httpx.Client(base_url=URL, trust_env=False, timeout=TIMEOUT_S) as api:
            session = api.post("/api/v1/auths/signin", json={"email": "", "password": ""}).raise_for_status().json()
            api.headers["Authorization"] = f"Bearer {session['token']}"
            yield api
    finally:
        process.kill()
        process.wait()


class Chat:
    """A new chat in a browser's tab."""

    def __init__(self, page, api):
        self.page = page
        self.api = api
        self.answer_count = 0
        page.goto(URL)
        page.wait_for_selector("#chat-input", timeout=1000 * TIMEOUT_S)

    def choose_model(self, name):
        self.page.click("#model-selector-model-button")
        self.page.fill("#model-search-input", name)
        self.page.get_by_role("option", name=f"Select {name} model").click()

    def attach(self, name, text):
        """Attach a text file. Open WebUI holds the next message back until it has embedded the file."""
        file = {"name": name, "mimeType": "text/plain", "buffer": text.encode()}
        self.page.locator("input[type=file][multiple]").first.set_input_files(file)
        self.page.get_by_text(name).first.wait_for()

    def ask(self, question):
        """Send a message, and return the answer's text as the page shows it."""
        self.page.fill("#chat-input", question)
        self.page.click("#send-message-button")
        self.page.wait_for_function("location.pathname.startsWith('/c/')")
        self.answer_count += 1
        answer = wait_until(self._find_finished_answer, TIMEOUT_S, 1)
        assert not answer.get("error")
        shown = self.page.locator(f"#message-{answer['id']}")
        shown.locator(".copy-response-button").wait_for()
        return shown.locator("#response-content-container").inner_text().strip()

    def _find_finished_answer(self):
        """Return the answer to the last question as Open WebUI has stored it, or None if it is not finished."""
        chat_id = self.page.evaluate("location.pathname").rsplit("/", 1)[1]
        history = self.api.get(f"/api/v1/chats/{chat_id}").raise_for_status().json()["chat"]["history"]
        answers = [message for message in history["messages"].values() if message["role"] == "assistant"]
        finished = [answer for answer in answers if answer.get("done") or answer.get("error")]
        return max(finished, key=lambda answer: answer["timestamp"]) if len(finished) == self.answer_count else None
