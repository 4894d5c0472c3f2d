// Reads and writes saved chats in the browser's IndexedDB. A write that fails leaves the earlier version intact.
// A chat's record has `id`, `revision`, `savedAtMs`, `title`, `model`, `settings`, `copyNumber` and `turns`.
// Each attachment is stored once, and is deleted with the last chat whose `attachmentIds` list it.

import { randomId } from "./ids.mjs";
import { attachContents, detachContents, listContents } from "./stored_attachments.mjs";
import { upgradeTurn } from "./turns.mjs";

const DATABASE = `dspark chats ${location.pathname}`; // one proxy may have several servers behind it
const DATABASE_VERSION = 2;

// Its messages are the ids of the records that other tabs have written or deleted.
export const otherTabs = new BroadcastChannel(DATABASE);

let knownIds = new Map(); // the attachment ids of the chat that was saved last, by content, to avoid comparing them again

function resultOf(request) {
  return new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
}

// Adds what the database lacks. No chat is rewritten: one of release 0.7.0 keeps its attachments until it is saved again.
function upgrade({ target, oldVersion }) {
  if (oldVersion < 1) {
    // The index lets the list be read without the chats' texts.
    target.result.createObjectStore("chats", { keyPath: "id" }).createIndex("listing", ["savedAtMs", "title"]);
  }
  if (oldVersion < 2) {
    target.result.createObjectStore("attachments");
    target.transaction.objectStore("chats").createIndex("attachmentIds", "attachmentIds", { multiEntry: true });
  }
}

// Returns the result of `work` once its transaction is committed, since a full storage is reported only then.
async function transact(mode, work) {
  const opening = indexedDB.open(DATABASE, DATABASE_VERSION);
  opening.onupgradeneeded = upgrade;
  const database = await resultOf(opening);
  try {
    const transaction = database.transaction(["chats", "attachments"], mode);
    const committed = new Promise((resolve, reject) => {
      transaction.oncomplete = resolve;
      transaction.onabort = () => reject(transaction.error);
    });
    const working = work(transaction.objectStore("chats"), transaction.objectStore("attachments"));
    const [result] = await Promise.all([working, committed]);
    return result;
  } finally {
    database.close();
  }
}

// Deletes those attachments of an earlier record that no chat has any more.
async function deleteUnusedAttachments(earlierRecord, chats, attachments) {
  for (const id of earlierRecord?.attachmentIds ?? []) {
    if (!(await resultOf(chats.index("attachmentIds").count(id)))) await resultOf(attachments.delete(id));
  }
}

// Stores an attachment unless it is there, and returns its id. An id begins with the content's length, so that only
// attachments of that length are compared. A digest would need `crypto.subtle`, which is missing on plain HTTP.
async function keepAttachment(content, attachments) {
  const knownId = knownIds.get(content);
  if (knownId && (await resultOf(attachments.getKey(knownId)))) return knownId;
  const prefix = `${content.length}:`;
  for (const id of await resultOf(attachments.getAllKeys(IDBKeyRange.bound(prefix, `${prefix}\uffff`)))) {
    if ((await resultOf(attachments.get(id))) === content) return id;
  }
  return resultOf(attachments.add(content, prefix + randomId()));
}

// Stores the record and returns "written". If another tab got there first, returns "changed" or "deleted" instead.
// `knownRevisions` are the revisions that this tab may overwrite. `wasStored` says that the record should exist.
export async function writeChat(record, knownRevisions, wasStored) {
  const outcome = await transact("readwrite", async (chats, attachments) => {
    const stored = await resultOf(chats.get(record.id));
    if (!stored && wasStored) return "deleted";
    if (stored && !knownRevisions.includes(stored.revision)) return "changed";
    const ids = new Map();
    for (const content of listContents(record.turns)) ids.set(content, await keepAttachment(content, attachments));
    knownIds = ids;
    const turns = detachContents(record.turns, ids);
    await resultOf(chats.put({ ...record, savedAtMs: Date.now(), turns, attachmentIds: [...ids.values()] }));
    await deleteUnusedAttachments(stored, chats, attachments);
    return "written";
  });
  if (outcome === "written") otherTabs.postMessage(record.id);
  return outcome;
}

// Returns the record, or null if there is none.
export function readChat(id) {
  return transact("readonly", async (chats, attachments) => {
    const record = await resultOf(chats.get(id));
    if (!record) return null;
    const contents = new Map();
    for (const key of record.attachmentIds ?? []) contents.set(key, await resultOf(attachments.get(key)));
    return { ...record, turns: attachContents(record.turns, contents).map(upgradeTurn) };
  });
}

export async function deleteChat(id) {
  await transact("readwrite", async (chats, attachments) => {
    const stored = await resultOf(chats.get(id));
    await resultOf(chats.delete(id));
    await deleteUnusedAttachments(stored, chats, attachments);
  });
  otherTabs.postMessage(id);
}

// Returns the `id`, `savedAtMs` and `title` of each chat, the newest first.
export function listChats() {
  return transact("readonly", async (chats) => {
    const request = chats.index("listing").openKeyCursor(null, "prev");
    const entries = [];
    for (let cursor = await resultOf(request); cursor; cursor = await resultOf(request)) {
      const [savedAtMs, title] = cursor.key;
      entries.push({ id: cursor.primaryKey, savedAtMs, title });
      cursor.continue();
    }
    return entries;
  });
}
