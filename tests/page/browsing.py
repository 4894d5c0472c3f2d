"""What a user does on the page, and scripted answers to it."""

import json

from tests.operating.conftest import API_KEY

SAVED = "#save:text-is('Saved')"
STATE_WITH_IMAGES = {"model": "m", "takes_images": True, "engine": {}, "workers": [], "rounds": []}
STORED = """async (name) => {
    const resultOf = (request) => new Promise((resolve) => (request.onsuccess = () => resolve(request.result)));
    const database = await resultOf(indexedDB.open("dspark chats /"));
    const values = await resultOf(database.transaction(name).objectStore(name).getAll());
    database.close();
    return values;
}"""


def open_tab(context, url):
    page = context.new_page()
    page.goto(url)
    page.fill("#key", API_KEY)
    return page


def reload(page):
    page.reload()
    page.fill("#key", API_KEY)


def discard_chat(page):
    page.click("#clear")
    page.click("#leave [value=discard]")
    page.wait_for_selector("#welcome")


def attach(page, name, content):
    page.set_input_files("#files", {"name": name, "mimeType": "application/octet-stream", "buffer": content})
    page.wait_for_selector(f"#attachments :text('{name}')")


def say(page, text, turns):
    page.fill("#prompt", text)
    page.press("#prompt", "Enter")
    page.wait_for_selector(f".turn:nth-child({turns}) .note:not(:empty)")


def save_first_turn(page):
    say(page, "first", 1)
    page.click("#save")
    page.wait_for_selector(SAVED)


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
