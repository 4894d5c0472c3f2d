// The page's entry: connects the chat to its controls, and polls the server's state.

import * as chat from "./chat.mjs";
import { saveTrace, showDashboard } from "./dashboard.mjs";
import { $, copyWith, fill, following } from "./dom.mjs";
import { openLibrary } from "./library.mjs";
import { modelName, refreshModel } from "./models.mjs";
import { readPreference, writePreference } from "./preferences.mjs";
import { restoreTab, startNewChat } from "./saving.mjs";

const POLL_MS = 1000;

const showTrouble = (error) => fill("trouble", [error.message]);

async function refresh() {
  showDashboard(await refreshModel(AbortSignal.timeout(10 * POLL_MS)));
  fill("trouble", []);
}

async function poll() {
  if (!document.hidden) await refresh().catch(showTrouble);
  setTimeout(poll, POLL_MS);
}

function setColours(colours) {
  $("colours").value = colours;
  $("chat").dataset.colours = colours;
  following(chat.redraw);
}

$("ask").onsubmit = (event) => {
  event.preventDefault();
  chat.sendUnsent(event.submitter === $("compare"));
};
$("prompt").onkeydown = (event) => {
  if (event.key === "Escape" && !event.isComposing) chat.setEdited(null);
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  $("ask").requestSubmit();
};
for (const example of $("examples").children) {
  example.onclick = () => chat.ask({ question: example.textContent.replace(/\s+/g, " ") }, false);
}
$("messages").onclick = ({ target }) => {
  if (target.matches("figcaption .copy")) copyWith(target, target.closest("figure").lastChild.textContent);
};
$("colours").onchange = ({ target }) => {
  writePreference("colours", target.value);
  setColours(target.value);
};
$("stop").onclick = chat.stop;
$("clear").onclick = startNewChat;
$("list").onclick = openLibrary;
$("trace").onclick = () => saveTrace(modelName).catch(showTrouble);

setColours(readPreference("colours") ?? "drafts");
restoreTab();
poll();
