"""What a user does on the page, and scripted answers to it."""

import json
import shutil

from tests.e2e.operating.conftest import API_KEY

TIMEOUT_MS = 120_000
OFFLINE = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-quic",
    "--disable-gpu",
    "--no-first-run",
    "--no-proxy-server",
    "--host-resolver-rules=MAP other.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
SAVED = "#save:text-is('Saved')"
STATE_WITH_IMAGES = {"model": "m", "takes_images": True, "engine": {}, "workers": [], "rounds": []}
STORED = """async (name) => {
    const resultOf = (request) => new Promise((resolve) => (request.onsuccess = () => resolve(request.result)));
    const database = await resultOf(indexedDB.open("dspark chats /"));
    const values = await resultOf(database.transaction(name).objectStore(name).getAll());
    database.close();
    return values;
}"""


def find_chromium():
    """Return Chromium's program, or None. The headless shell is cheaper, as it builds no window for each profile."""
    return shutil.which("chromium-headless-shell") or shutil.which("chromium")


def launch_chromium(driver):
    return driver.chromium.launch(executable_path=find_chromium(), args=OFFLINE)


def open_tab(context, url):
    page = context.new_page()
    page.goto(url)
    enter_key(page)
    return page


def reload(page):
    page.reload()
    enter_key(page)


def enter_key(page):
    page.fill("#key", API_KEY)
    page.press("#key", "Enter")
    page.wait_for_selector("#login", state="hidden")


def leave_chat(page, button, choice="keep"):
    """Press a button that shows another chat, and give the `choice` if the page asks about an unsaved one."""
    page.click(button)
    if page.is_visible("#leave"):
        page.click(f"#leave [value={choice}]")


def new_chat(page, choice="keep"):
    leave_chat(page, "#clear", choice)
    page.wait_for_selector("#welcome")


def listed_titles(page):
    page.click("#list")
    page.wait_for_selector("#library")
    titles = page.locator(".resume .title").all_inner_texts()
    page.keyboard.press("Escape")
    return titles


def resume(page, title, nth=0):
    """Open a chat of the list, and return its answers."""
    page.click("#list")
    leave_chat(page, f".resume:has(.title:text-is('{title}')) >> nth={nth}")
    page.wait_for_selector("#library", state="hidden")
    return answers(page)


def delete(page, title, nth=0):
    page.click("#list")
    row = page.locator(f".listed-chat:has(.title:text-is('{title}'))").nth(nth)
    button_id = row.locator(".delete").get_attribute("id")
    page.once("dialog", lambda dialog: dialog.accept())
    row.locator(".delete").click()
    page.wait_for_selector(f"#{button_id}", state="detached")
    page.keyboard.press("Escape")


def questions(page):
    return page.locator(".user").all_text_contents()


def answers(page):
    return page.locator(".answer").all_text_contents()


def stored_turns(page):
    """Return the question and the last answer's text of each turn of each saved chat, by title."""
    chats = sorted(page.evaluate(STORED, "chats"), key=lambda chat: chat["title"])
    return [[(turn["question"], text_of(turn["answers"][-1])) for turn in chat["turns"]] for chat in chats]


def text_of(pieces):
    return "".join(text for part, text, _ in pieces if part == "text")


def contents(request):
    return [message["content"] for message in request["messages"]]


def send(page, text):
    page.fill("#prompt", text)
    page.press("#prompt", "Enter")


def rewrite(page, index, text):
    """Open the editor of a turn, and type into it."""
    page.click(f".turn:nth-child({index + 1}) .question button")
    page.fill("#rewrite", text)


def send_edit(page, index, text):
    rewrite(page, index, text)
    page.press("#rewrite", "Enter")


def attach(page, name, content):
    page.set_input_files("#files", {"name": name, "mimeType": "application/octet-stream", "buffer": content})
    page.wait_for_selector(f"#attachments :text('{name}')")


def say(page, text, turns):
    send(page, text)
    page.wait_for_selector(f".turn:nth-child({turns}) .note:not(:empty)")


def save_first_turn(page):
    say(page, "first", 1)
    page.click("#save")
    page.wait_for_selector(SAVED)


def save_every_chat(page):
    page.click("#list")
    page.check("#save-all")
    page.keyboard.press("Escape")


def answer_with(page, *texts):
    """Each request gets the next text, letter by letter; None refuses. Returns the list that their bodies go to."""
    asked, rest = [], iter(texts)

    def answer(route):
        asked.append(route.request.post_data_json)
        if (text := next(rest)) is None:
            return route.fulfill(status=503)
        chunks = [{"choices": [{"delta": {"content": letter}}]} for letter in text]
        totals = {"usage": {"completion_tokens": 3}, "timings": {"predicted_ms": 500}, "speculation": {"verified": 0}}
        chunks.append({"choices": [], **totals})
        route.fulfill(body="".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks) + "data: [DONE]\n\n")

    page.route("**/completions", answer)
    return asked
