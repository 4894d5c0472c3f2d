// Persists one conversation in two stores. The API key is never stored.
//
// The tab's sessionStorage has everything that is not saved: the unsent prompt (`draft`), rewritten questions, the
// running answer (`attempt`), and any unsaved content. A saved chat has a `record` in the database (IndexedDB).
// Content is saved there only if the user asks for that, since the next person at the computer would find it.
// No write replaces a revision that this tab has not seen, and none restores a chat that another tab has deleted.

import { deleteChat, readChat, writeChat } from "./chat_store.mjs";
import { Conversation } from "./conversation.mjs";
import { generate } from "./generation.mjs";
import { randomId } from "./ids.mjs";
import { readPreference } from "./preferences.mjs";
import { removeEntry, writeEntry } from "./tab_store.mjs";

const TAB_WRITE_DELAY_MS = 500; // so that not every key press writes

export const savesEveryChat = () => Boolean(readPreference("save every chat"));

const newRecord = () => ({ id: randomId(), revisions: [], isStored: false });

export class Keeper {
  id; // within this tab
  conversation;
  record; // null, or the `id` in the database, the `revisions` that this tab may overwrite, and whether it `isStored` yet
  hasUnsavedChanges;
  conflict; // null, or what another tab has done to the record: "changed" or "deleted"
  saveError = null;
  fitsTab = true; // whether the last write to sessionStorage has succeeded
  mayStayInTab; // the user has agreed that the tab keeps it unsaved behind other chats
  #onChange;
  #queue = Promise.resolve();
  #timer = null;
  #isOutdated = false; // the database has a newer version, which must wait for the end of an answer or an edit
  #isClosed = false;

  // `entry` is from the tab's storage, or has just the content of a conversation. `onChange` is as for a conversation.
  constructor(id, entry, onChange) {
    this.id = id;
    this.conversation = new Conversation(generate, entry);
    this.record = entry.record ?? null;
    this.hasUnsavedChanges = entry.hasUnsavedChanges ?? false;
    this.conflict = entry.conflict ?? null;
    this.mayStayInTab = entry.mayStayInTab ?? false;
    this.#onChange = onChange;
    this.conversation.onChange = (kind) => this.#noteChange(kind);
  }

  // Returns the keeper for an entry of the tab's storage, after a reload.
  static async restore(id, entry, onChange) {
    const stored = entry.turns ? null : await readChat(entry.record.id);
    const keeper = new Keeper(id, { ...entry, turns: entry.turns ?? stored?.turns }, onChange);
    if (entry.turns) keeper.followOtherTab();
    else keeper.#takeStoredVersion(stored);
    if (!entry.turns && !stored) keeper.conversation.replaceContent(keeper.conversation.content);
    keeper.conversation.stop();
    keeper.saveIfWanted();
    return keeper;
  }

  get isSaved() {
    return Boolean(this.record?.isStored) && !this.hasUnsavedChanges;
  }

  // Whether a write to the database is under way, or has failed.
  get isWritePending() {
    return Boolean(this.record) && this.hasUnsavedChanges;
  }

  // Whether a reload would lose it: it does not fit into sessionStorage, and is not being saved to the database.
  get isAtRisk() {
    const isBeingSaved = this.isWritePending && !this.saveError;
    return !this.fitsTab && !isBeingSaved && !this.isDispensable;
  }

  // Whether it equals a new chat, apart from its model and settings.
  get isBlank() {
    return !this.conversation.turns.length && !this.conversation.hasUnsentWork && !this.conflict;
  }

  // Whether the tab can forget this conversation without a loss.
  get isDispensable() {
    const { turns, settings, hasUnsentWork } = this.conversation;
    const hasOwnSystemPrompt = this.hasUnsavedChanges && settings.system.trim();
    return !hasUnsentWork && (this.isSaved || !(turns.length || hasOwnSystemPrompt));
  }

  // Whether leaving it would keep an unsaved chat hidden in the browser, without the user's consent.
  get wouldStayUnasked() {
    return !this.isDispensable && !this.#isSavingWanted && !this.mayStayInTab;
  }

  async save() {
    if (!this.record) {
      if (!this.conversation.turns.length) return;
      this.record = newRecord();
      this.hasUnsavedChanges = true;
      this.conflict = null;
    }
    await this.#enqueue(() => this.#write());
  }

  saveIfWanted() {
    if (this.#isSavingWanted) this.save();
  }

  // Loads the record again, in case another tab has changed or deleted it.
  followOtherTab() {
    const follow = async () => this.record?.isStored && this.#takeStoredVersion(await readChat(this.record.id), true);
    this.#enqueue(follow).catch(() => {}); // the next write checks the record too, and reports its error
  }

  // Writes the conversation to sessionStorage now.
  keepInTab() {
    clearTimeout(this.#timer);
    this.#timer = null;
    if (this.#isClosed) return;
    const { conversation, record, hasUnsavedChanges, conflict, mayStayInTab } = this;
    const entry = { ...conversation.content, ...conversation.unsentState, record, hasUnsavedChanges, conflict, mayStayInTab };
    if (this.isSaved) delete entry.turns;
    this.fitsTab = writeEntry(this.id, entry);
    this.#onChange("unsent");
  }

  // Removes the conversation from the tab. A saved one stays in the database.
  close() {
    this.#isClosed = true;
    this.conversation.stop();
    removeEntry(this.id);
  }

  erase() {
    return this.#enqueue(async () => {
      if (this.record?.isStored) await deleteChat(this.record.id);
      this.close();
    });
  }

  // Runs database accesses one after the other, since each builds on the revision that the previous one wrote.
  #enqueue(access) {
    const result = this.#queue.then(() => this.#isClosed || access());
    this.#queue = result.catch(() => {});
    return result;
  }

  #noteChange(kind) {
    if (this.#isClosed) return;
    if (kind === "content") {
      this.hasUnsavedChanges = true;
      this.saveIfWanted();
    }
    if (this.#isOutdated && !this.#isInUse) this.followOtherTab();
    if (kind !== "progress") this.#timer ??= setTimeout(() => this.keepInTab(), TAB_WRITE_DELAY_MS);
    this.#onChange(kind);
  }

  get #isSavingWanted() {
    return Boolean(this.record) || (savesEveryChat() && this.conflict !== "deleted");
  }

  get #isInUse() {
    return this.conversation.isRunning || Boolean(this.conversation.editedId) || this.hasUnsavedChanges;
  }

  #takeStoredVersion(stored, waitsWhileInUse = false) {
    this.#isOutdated = false;
    if (!stored) this.#loseRecord("deleted");
    else if (this.record.revisions.includes(stored.revision)) return;
    else if (waitsWhileInUse && this.#isInUse) this.#isOutdated = true;
    else {
      this.record = { ...this.record, revisions: [stored.revision] };
      this.conversation.replaceContent(stored);
    }
    this.keepInTab();
  }

  // If another tab has changed the record, both versions must stay, so this one gets a record and a title of its own.
  #loseRecord(conflict) {
    this.conflict = conflict;
    this.record = conflict === "changed" ? newRecord() : null;
    if (conflict === "changed") this.conversation.copyNumber++;
    this.saveError = null;
    this.#isOutdated = false;
  }

  async #write() {
    if (!this.record || !this.hasUnsavedChanges) return;
    const { id, revisions, isStored } = this.record;
    const { title, content } = this.conversation;
    const revision = randomId();
    // The revision is stored in the tab first. Otherwise, after a reload during the write, it would look like another tab's.
    revisions.push(revision);
    this.keepInTab();
    try {
      const outcome = await writeChat({ ...content, title, id, revision }, revisions, isStored);
      this.saveError = null;
      if (outcome === "written") {
        this.record = { id, revisions: [revision], isStored: true };
        this.hasUnsavedChanges = Object.entries(this.conversation.content).some(([name, now]) => now !== content[name]);
      } else this.#loseRecord(outcome);
    } catch (error) {
      this.saveError = error ?? new Error("The write was aborted.");
    }
    this.keepInTab();
    if (this.record && this.record.id !== id) await this.#write();
  }
}
