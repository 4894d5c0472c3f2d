"""Records what the page stores in a browser, and puts such a recording into another browser profile."""

from tests.e2e.page.browsing import SAVED, STATE_WITH_IMAGES, answer_with, attach, save_first_turn, say
from tests.support.image_files import plain_file

REQUEST_FIELDS = ("messages", "temperature", "max_tokens", "enable_thinking")
"""The fields of a request that come from the stored chat."""

READ_DATABASE = """async () => {
    const resultOf = (request) => new Promise((resolve) => (request.onsuccess = () => resolve(request.result)));
    const database = await resultOf(indexedDB.open("dspark chats /"));
    const stores = [];
    for (const name of database.objectStoreNames) {
        const store = database.transaction(name).objectStore(name);
        const indexes = [...store.indexNames]
            .map((indexName) => store.index(indexName))
            .map(({ name, keyPath, multiEntry }) => ({ name, keyPath, multiEntry }));
        const keys = await resultOf(store.getAllKeys());
        const values = await resultOf(store.getAll());
        stores.push({ name, keyPath: store.keyPath, indexes, keys, values });
    }
    database.close();
    return { version: database.version, stores };
}"""

RESTORE_DATABASE = """({ version, stores }) => new Promise((resolve) => {
    const opening = indexedDB.open("dspark chats /", version);
    opening.onupgradeneeded = () => {
        for (const { name, keyPath, indexes, keys, values } of stores) {
            const store = opening.result.createObjectStore(name, { keyPath });
            for (const index of indexes) store.createIndex(index.name, index.keyPath, { multiEntry: index.multiEntry });
            // A store with a key path finds each key in its value, and refuses a separate one.
            values.forEach((value, position) => store.put(value, keyPath ? undefined : keys[position]));
        }
    };
    opening.onsuccess = () => resolve(opening.result.close());
})"""


def record_chat(page):
    """Save a chat with an image, a text file and a regenerated answer.

    Return the browser's storage, the request of the next turn, and the answers that Undo brings back.
    """
    page.route("**/ui/state?*", lambda route: route.fulfill(json=STATE_WITH_IMAGES))
    asked = answer_with(page, "A", "R", "B", "C")
    page.fill("#system", "Be brief.")
    page.fill("#temperature", "0.5")
    page.fill("#length", "9")
    page.select_option("#reasoning", "off")
    page.set_input_files("#files", {"name": "image.png", "mimeType": "image/png", "buffer": plain_file()})
    page.wait_for_selector("#attachments img")
    save_first_turn(page)
    attach(page, "说明.txt", "Köln\n你好".encode())
    say(page, "second", 2)
    page.wait_for_selector(SAVED)
    page.click(".regenerate:visible")
    page.wait_for_selector(".undo")
    page.wait_for_selector(SAVED)
    page.evaluate("onpagehide()")  # the tab's storage is otherwise written only after a pause
    storage = {"database": page.evaluate(READ_DATABASE), "sessionStorage": page.evaluate("({ ...sessionStorage })")}
    say(page, "third", 3)
    next_request = {name: asked[-1][name] for name in REQUEST_FIELDS}
    return storage | {"next_request": next_request, "answers_after_undo": ["A", "R"]}
