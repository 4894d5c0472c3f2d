// The conversations that this tab holds, and which of them is shown. It needs no document.
// The tab holds the shown one, and each that is running, has unsent work or is not saved. The others are in the database.
//
// Each conversation has a keeper (keeper.mjs), which writes it to the tab's storage and to its record in IndexedDB.
// A keeper is dispensable if the tab can forget its conversation without a loss.

import { deleteChat, listChats, otherTabs, randomId, readChat } from "./chat_store.mjs";
import { Keeper } from "./keeper.mjs";
import { readEntries, readShownId, writeShownId } from "./tab_store.mjs";

export class Chats {
  keepers = [];
  shown = null; // a keeper
  onChange = () => {}; // is called as for a conversation, but with "progress" only for the shown one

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

  // Whether closing or reloading the page now would cut off an answer, or lose what no storage has taken.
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
    const unsaved = this.keepers.filter((keeper) => !keeper.isDispensable && !saved.some((one) => one.keeper === keeper));
    return [...unsaved.map((keeper) => ({ id: keeper.id, title: keeper.conversation.title, keeper })).reverse(), ...saved];
  }

  // This and the next two methods take an `id` of the list.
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
    this.keepers = this.keepers.filter((one) => one !== keeper);
    if (keeper === this.shown) this.#show(this.#add({ model: keeper.conversation.model }));
    // What did not fit may fit now.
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
    const left = this.shown;
    if (left !== shown && left?.conflict === "changed") left.conflict = null; // the user has seen the note
    this.shown = shown;
    this.#closeDispensable();
    writeShownId(shown.id);
    shown.keepInTab();
  }

  #closeDispensable() {
    const isNeeded = (keeper) => keeper === this.shown || !keeper.isDispensable || keeper.conflict === "changed";
    for (const keeper of this.keepers.filter((one) => !isNeeded(one))) keeper.close();
    this.keepers = this.keepers.filter(isNeeded);
  }
}
