// The page's entry: shows one of the tab's conversations, and polls the server's state.

import { setApiKey } from "./api.mjs";
import { ChatView } from "./chat_view.mjs";
import { Chats } from "./chats.mjs";
import { showComposer } from "./composer.mjs";
import { saveTrace, showDashboard } from "./dashboard.mjs";
import { $, copyWith, fill } from "./dom.mjs";
import { Library } from "./library.mjs";
import { fetchAdvice, showModel, showPlacement } from "./model_menu.mjs";
import { answeringModel, explainMissingState, fetchState } from "./models.mjs";
import { readPreference, writePreference } from "./preferences.mjs";
import { copySelection } from "./selection.mjs";

const POLL_MS = 1000;

const chats = new Chats();
const library = new Library(chats);
let view = null;
let latestRefresh = 0;
let isKeySubmitted = false;

const shownConversation = () => chats.shown.conversation;
const showError = (error) => fill("trouble", [error.message]);

function openView() {
  view?.close();
  view = new ChatView(shownConversation());
}

function draw(changeKind) {
  if (changeKind === "progress") return view.drawProgress();
  const conversation = shownConversation();
  showComposer(conversation);
  showModel(conversation);
  library.draw();
  if (view?.conversation === conversation) view.draw();
  else openView();
}

function showLogin(isNeeded) {
  if (isNeeded === !$("login").hidden) return;
  const hadFocus = $("login").contains(document.activeElement);
  // A key works as soon as it is typed. If the focus then moved on, the user's Enter would send the message instead.
  if (hadFocus && !isKeySubmitted) return;
  $("login").hidden = !isNeeded;
  if (isNeeded && !$("key").value && !$("prompt").value) $("key").focus();
  if (hadFocus) $("prompt").focus();
}

async function refresh() {
  const thisRefresh = ++latestRefresh;
  const conversation = shownConversation();
  const signal = AbortSignal.timeout(10 * POLL_MS);
  const { state = null, error } = await fetchState(conversation.model, signal).then(
    (state) => ({ state }),
    (error) => ({ error }),
  );
  if (state) await fetchAdvice(conversation, signal);
  if (thisRefresh !== latestRefresh) return; // it was for another key or model
  fill("trouble", error && error.code !== "no_free_connection" ? [error.message] : []);
  showLogin(error?.code === "invalid_api_key");
  showDashboard(state, error ? `Unknown. ${error.message}` : explainMissingState(conversation.model));
  showPlacement(state);
  showModel(shownConversation());
  if (shownConversation().isRunning) view.drawProgress(); // a queued request gets no chunks that would redraw it
}

async function poll() {
  if (!document.hidden) await refresh().catch(showError);
  setTimeout(poll, POLL_MS);
}

function setColours(colours) {
  $("colours").value = colours;
  document.body.dataset.colours = colours;
}

function useKey({ isSubmitted }) {
  isKeySubmitted = isSubmitted;
  setApiKey($("key").value);
  refresh().catch(showError);
}

// The first click of a double click may have put another button under the pointer, or given this one another meaning.
function ignoreRepeatedClick(event) {
  if (event.detail < 2 || !event.target.closest("button")) return;
  event.preventDefault();
  event.stopPropagation();
}

setColours(readPreference("colours") ?? "drafts");
await chats.restore();
chats.onChange = draw;
document.querySelector("main").hidden = false;
draw();
$("prompt").focus();

document.addEventListener("click", ignoreRepeatedClick, { capture: true });
document.oncopy = copySelection;
$("key").oninput = () => useKey({ isSubmitted: false });
$("login").onsubmit = (event) => {
  event.preventDefault();
  useKey({ isSubmitted: true });
};
for (const example of $("examples").children) {
  example.onclick = () => {
    if (example.matches(":focus-visible")) $("prompt").focus();
    shownConversation().ask(example.textContent.replace(/\s+/g, " "));
  };
}
$("messages").onclick = ({ target }) => {
  if (target.matches("figcaption .copy")) copyWith(target, target.closest("figure").lastChild.textContent);
};
$("colours").onchange = ({ target }) => {
  writePreference("colours", target.value);
  setColours(target.value);
  openView();
};
$("models").onchange = ({ target }) => {
  shownConversation().setModel(target.value);
  refresh().catch(showError);
};
$("skip").onclick = () => $("prompt").focus();
$("trace").onclick = () => saveTrace(answeringModel(shownConversation().model)).catch(showError);
window.onbeforeunload = (event) => {
  chats.keepInTab();
  if (chats.wouldLoseWork) event.preventDefault();
};
// A phone may drop a hidden tab without a further event.
document.onvisibilitychange = window.onpagehide = () => chats.keepInTab();

setApiKey($("key").value); // the browser may have filled it in
poll();
