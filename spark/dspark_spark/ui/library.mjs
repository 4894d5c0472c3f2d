// The dialogs that list the chats and ask about an unsaved chat, and the toolbar's state of the shown chat.
// Each chat in this tab has a keeper (keeper.mjs), which stores it in the tab and, if the user asks, in IndexedDB.

import { $, action, element, fill, setAvailable } from "./dom.mjs";
import { savesEveryChat } from "./keeper.mjs";
import { writePreference } from "./preferences.mjs";
import { downloadTranscript } from "./transcript.mjs";
import { isAnswered } from "./turns.mjs";

const CONFLICT_NOTES = {
  changed: "Another tab has changed this chat, so this version is saved as a copy.",
  deleted: "Another tab has deleted this chat. What you see ends with this tab, unless you press Save.",
};

function describeStorageProblem({ saveError, isAtRisk, record, conversation }) {
  if (saveError?.name === "QuotaExceededError") {
    return "The latest changes are not saved: the browser's storage is full. Delete some chats, or download this one.";
  }
  if (saveError) return "The latest changes are not saved: the browser refuses. Let this site store data, or download the chat.";
  if (!isAtRisk) return null;
  const steps = [...(conversation.hasUnsentWork ? ["send this message"] : []), ...(record ? [] : ["press Save"])];
  const remedy = steps.length ? `, or ${steps.join(" and ")}` : "";
  return `This tab's storage is full, so a reload would lose the latest changes. Delete chats that are not saved${remedy}.`;
}

function describeState({ keeper, savedAtMs }) {
  const states = [];
  const lastTurn = keeper?.conversation.turns.at(-1);
  if (keeper?.conversation.isRunning) states.push(element("b", "good writing", "Writing…"));
  else if (lastTurn && !isAnswered(lastTurn)) states.push(element("b", "bad", "Not answered"));
  if (keeper && describeStorageProblem(keeper)) states.push(element("b", "bad", "Not stored"));
  const time = savedAtMs && new Date(savedAtMs).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
  return [...states.flatMap((state) => [state, " · "]), time || "Not saved"];
}

const showError = (error) => fill("library-error", [error.message]);

// Returns "save", "keep", "discard" or "cancel".
function askAboutUnsavedChat({ turns }) {
  const dialog = $("leave");
  $("save-and-leave").hidden = !turns.length;
  dialog.returnValue = "cancel"; // Escape sets none, and must not repeat an earlier choice
  dialog.showModal();
  return new Promise((resolve) => (dialog.onclose = () => resolve(dialog.returnValue || "cancel")));
}

export class Library {
  #chats;

  constructor(chats) {
    this.#chats = chats;
    $("clear").onclick = async () => {
      if (!chats.shown.isBlank) await this.#leaveShownChat(() => chats.startNew());
      $("prompt").focus();
    };
    $("save").onclick = () => chats.shown.save();
    $("list").onclick = async () => {
      fill("library-error", []);
      await this.#drawList();
      $("library").showModal();
    };
    $("save-all").onchange = ({ target }) => {
      writePreference("save every chat", target.checked);
      chats.saveIfWanted();
    };
  }

  draw() {
    const { shown, keepers } = this.#chats;
    fill("save", [shown.isSaved ? "Saved" : "Save"]);
    setAvailable("save", !shown.isSaved && shown.conversation.turns.length > 0);

    const others = keepers.filter((keeper) => keeper !== shown && !keeper.isDispensable);
    const writing = others.filter((keeper) => keeper.conversation.isRunning).length;
    const unsaved = others.filter((keeper) => !keeper.isSaved).length;
    if (writing) fill("other-chats", [` · ${writing} writing`]);
    else fill("other-chats", unsaved ? [` · ${unsaved} not saved`] : []);

    const problem = describeStorageProblem(shown);
    const download = action("download", "Download this chat", () => this.#download(this.#chats.shown.id));
    const problemNotes = problem ? [element("span", "bad", ` ${problem} `, download)] : [];
    fill("save-note", [...(shown.conflict ? [CONFLICT_NOTES[shown.conflict]] : []), ...problemNotes]);
    if ($("library").open) this.#drawList();
  }

  // Calls `showAnother`, unless the user cancels or a save fails. Before that, it asks what to do with an unsaved chat.
  async #leaveShownChat(showAnother) {
    const shownKeeper = this.#chats.shown;
    const choice = shownKeeper.wouldStayUnasked ? await askAboutUnsavedChat(shownKeeper.conversation) : null;
    if (choice === "save") await shownKeeper.save();
    if (choice === "cancel" || (choice === "save" && shownKeeper.saveError)) return;
    if (choice === "keep") {
      shownKeeper.mayStayInTab = true;
      shownKeeper.keepInTab();
    }
    await showAnother();
    if (choice === "discard") await this.#chats.erase(shownKeeper.id);
  }

  async #download(id) {
    downloadTranscript(await this.#chats.read(id));
  }

  async #drawList() {
    const listed = await this.#chats.list(showError);
    const focusedId = document.activeElement.id;
    $("save-all").checked = savesEveryChat();
    fill("chat-list", listed.map((chat) => this.#row(chat)));
    if ($("library").open && document.activeElement === document.body) ($(focusedId) ?? $("save-all")).focus();
  }

  // Returns an event handler that does `work`, and then updates the list.
  #handler(work) {
    return () => work().catch(showError).then(() => this.#drawList());
  }

  #row(chat) {
    const { id, title, keeper } = chat;
    const titleNode = Object.assign(element("span", "title", title), { dir: "auto" });
    const resume = element("button", "resume", titleNode, element("span", "quiet", ...describeState(chat)));
    if (keeper === this.#chats.shown) resume.ariaCurrent = true;
    resume.onclick = this.#handler(async () => {
      if (keeper !== this.#chats.shown) await this.#leaveShownChat(() => this.#chats.open(id));
      $("library").close();
      if (matchMedia("(pointer: fine)").matches) $("prompt").focus(); // on a phone, the keyboard would cover the chat
    });
    const erase = async () => {
      if (confirm(`Delete "${title}" from this browser?`)) await this.#chats.erase(id);
    };
    const buttons = [
      resume,
      action("download", "Download this chat", this.#handler(() => this.#download(id))),
      action("delete", "Delete this chat", this.#handler(erase)),
    ];
    for (const button of buttons) button.id = `${button.className}-${id}`; // so that the focus outlasts a redrawing
    return element("div", "listed-chat", ...buttons);
  }
}
