// The saved chats, in the browser's IndexedDB. A write that fails leaves the earlier version whole.
// A record has `id`, `revision`, `savedAtMs`, `title`, `model`, `settings` and `turns`.

const DATABASE = `dspark chats ${location.pathname}`; // one proxy may have several servers behind it

// `crypto.randomUUID` is missing on plain HTTP.
export const randomId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

function resultOf(request) {
  return new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
}

// Returns the result of `work` once its transaction is committed, since a full storage shows only then.
async function transact(mode, work) {
  const opening = indexedDB.open(DATABASE, 1);
  opening.onupgradeneeded = () => {
    // The index lets the list be read without the chats' texts and images.
    opening.result.createObjectStore("chats", { keyPath: "id" }).createIndex("listing", ["savedAtMs", "title"]);
  };
  const database = await resultOf(opening);
  try {
    const transaction = database.transaction("chats", mode);
    const committed = new Promise((resolve, reject) => {
      transaction.oncomplete = resolve;
      transaction.onabort = () => reject(transaction.error);
    });
    const [result] = await Promise.all([work(transaction.objectStore("chats")), committed]);
    return result;
  } finally {
    database.close();
  }
}

// Returns the id under which the record was stored. That is a new one if the stored chat has none of the
// `knownRevisions`, because another tab has then changed it, and both versions must stay.
export function writeChat(record, knownRevisions) {
  return transact("readwrite", async (store) => {
    const stored = await resultOf(store.get(record.id));
    const isConflict = stored && !knownRevisions.includes(stored.revision);
    return resultOf(store.put({ ...record, id: isConflict ? randomId() : record.id, savedAtMs: Date.now() }));
  });
}

export async function readChat(id) {
  const record = await transact("readonly", (store) => resultOf(store.get(id)));
  if (!record) throw new Error("That chat has been deleted.");
  return record;
}

export const deleteChat = (id) => transact("readwrite", (store) => resultOf(store.delete(id)));

// Returns the `id`, `savedAtMs` and `title` of each chat, the newest first.
export function listChats() {
  return transact("readonly", async (store) => {
    const request = store.index("listing").openKeyCursor(null, "prev");
    const entries = [];
    for (let cursor = await resultOf(request); cursor; cursor = await resultOf(request)) {
      const [savedAtMs, title] = cursor.key;
      entries.push({ id: cursor.primaryKey, savedAtMs, title });
      cursor.continue();
    }
    return entries;
  });
}
