// The conversations that are open in this browser tab, and which of them is shown. This module uses no DOM.
// A conversation stays open while it is shown, running, unsaved or has unsent work. The others are only in IndexedDB.
//
// Each open conversation has a `Keeper` (keeper.mjs), which writes it to sessionStorage and to its IndexedDB record.
// A keeper is dispensable if closing its conversation would lose nothing.

import { deleteChat, listChats, otherTabs, readChat } from "./chat_store.mjs";
import { randomId } from "./ids.mjs";
import { Keeper } from "./keeper.mjs";
import { readEntries, readShownId, writeShownId } from "./tab_store.mjs";

export class Chats {
  keepers = [];
  shown = null; // a keeper
  onChange = () => {}; // gets the kinds of `Conversation.onChange`, but "progress" only for the shown conversation

  async restore() {
    for (const [id, entry] of readEntries()) {
      // An entry whose record cannot be read stays in the tab's storage, for the next reload.
      const keeper = await Keeper.restore(id, entry, this.#listenerFor(id)).catch(() => null);
      if (keeper) this.keepers.push(keeper);
    }
    otherTabs.onmessage = ({ data: recordId }) => {
      this.#closeDispensable();
      this.#keeperOf(recordId)?.followOtherTab();
      this.onChange("unsent");
    };
    const shownId = readShownId();
    this.#show(this.keepers.find(({ id }) => id === shownId) ?? this.keepers[0] ?? this.#add({}));
  }

  // Whether closing or reloading the page now would cut off an answer, or lose changes that are not stored.
  get wouldLoseWork() {
    return this.keepers.some((keeper) => keeper.conversation.isRunning || keeper.isAtRisk || keeper.isWritePending);
  }

  // A new chat begins with the model and the settings of the one that was shown.
  startNew() {
    const { model, settings } = this.shown.conversation;
    this.#show(this.#add({ model, settings }));
  }

  // Returns the chats of this tab that have no record, and then the saved ones, the newest first.
  // Each has an `id` and a `title`, a `savedAtMs` if it is saved, and a `keeper` if this tab holds it.
  async list(onDatabaseError) {
    const records = await listChats().catch((error) => onDatabaseError(error) ?? []);
    const saved = records.map((record) => ({ ...record, keeper: this.#keeperOf(record.id) }));
    const isSaved = (keeper) => saved.some((chat) => chat.keeper === keeper);
    const unsaved = this.keepers.filter((keeper) => !keeper.isDispensable && !isSaved(keeper));
    return [...unsaved.map((keeper) => ({ id: keeper.id, title: keeper.conversation.title, keeper })).reverse(), ...saved];
  }

  // `open`, `read` and `erase` take an `id` from `list`.
  async open(id) {
    const stored = this.#keeperOf(id) ? null : await this.read(id);
    this.#show(this.#keeperOf(id) ?? this.#add({ ...stored, record: { id, revisions: [stored.revision], isStored: true } }));
  }

  // Returns a chat's title and content.
  async read(id) {
    const conversation = this.#keeperOf(id)?.conversation;
    const chat = conversation ? { title: conversation.title, ...conversation.content } : await readChat(id);
    if (!chat) throw new Error("That chat has been deleted.");
    return chat;
  }

  async erase(id) {
    const keeper = this.#keeperOf(id);
    await (keeper ? keeper.erase() : deleteChat(id));
    this.keepers = this.keepers.filter((other) => other !== keeper);
    if (keeper === this.shown) this.#show(this.#add({ model: keeper.conversation.model }));
    // This has freed storage, so writes that failed for lack of room are retried.
    this.saveIfWanted();
    this.keepInTab();
  }

  saveIfWanted() {
    for (const keeper of this.keepers) keeper.saveIfWanted();
  }

  keepInTab() {
    for (const keeper of this.keepers) keeper.keepInTab();
  }

  #keeperOf(id) {
    return this.keepers.find((keeper) => keeper.id === id || keeper.record?.id === id);
  }

  #listenerFor(id) {
    return (kind) => {
      if (kind !== "progress" || id === this.shown?.id) this.onChange(kind);
    };
  }

  #add(entry) {
    const id = randomId();
    const keeper = new Keeper(id, entry, this.#listenerFor(id));
    this.keepers.push(keeper);
    return keeper;
  }

  #show(shown) {
    const previous = this.shown;
    if (previous !== shown && previous?.conflict === "changed") previous.conflict = null; // the user has seen its note
    this.shown = shown;
    this.#closeDispensable();
    writeShownId(shown.id);
    shown.keepInTab();
  }

  #closeDispensable() {
    const isNeeded = (keeper) => keeper === this.shown || !keeper.isDispensable || keeper.conflict === "changed";
    for (const keeper of this.keepers.filter((other) => !isNeeded(other))) keeper.close();
    this.keepers = this.keepers.filter(isNeeded);
  }
}
