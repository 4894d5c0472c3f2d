// The form below the chat. It shows the draft and the settings of a conversation, and hands each change to it.
// It also takes the files that are pasted or dropped, and the Escape key, anywhere on the page.

import { DEFAULT_SETTINGS } from "./conversation.mjs";
import { $, action, belongsToInputMethod, fill, setAvailable, setValue } from "./dom.mjs";
import { closeEditor, editorBox } from "./editor.mjs";
import { takesImages } from "./models.mjs";
import { PromptBox } from "./prompt_box.mjs";

const messageBox = new PromptBox($("ask"));

let conversation = null;

const boxAt = (node) => ($("editor")?.contains(node) ? editorBox : messageBox);

function dismissFileProblems() {
  conversation.dismissFileProblems();
  $("prompt").focus();
}

function describeDelay({ isReadingFiles, queuedIds }) {
  if (isReadingFiles) return "Reading the file… You can send once it is attached.";
  if (queuedIds.length > 1) return `${queuedIds.length} messages are queued. They are sent after this answer, one by one.`;
  return queuedIds.length ? "Your message is queued. It is sent after this answer." : null;
}

export function showComposer(shown) {
  conversation = shown;
  const { settings, fileProblems } = conversation;
  messageBox.show(conversation, null);
  for (const name of Object.keys(DEFAULT_SETTINGS)) setValue($(name), settings[name]);
  const dismiss = action("dismiss", "Dismiss these warnings", dismissFileProblems);
  fill("file-problems", fileProblems.length ? [`${fileProblems.join(" ")} `, dismiss] : []);
  const delay = describeDelay(conversation);
  fill("delay-note", delay ? [delay] : []);
  // Each button keeps its place, so that a click that was meant for one cannot hit another.
  setAvailable("stop", conversation.isRunning);
  setAvailable("compare", conversation.canSend(null));
  setAvailable("send", conversation.canSend(null));
}

// Shows or hides the settings. The style sheet hides them only on a narrow screen.
function unfoldSettings(isUnfolded) {
  $("settings").classList.toggle("unfolded", isUnfolded);
  $("unfold").ariaExpanded = isUnfolded;
}

$("ask").onsubmit = (event) => {
  event.preventDefault();
  conversation.send();
};
$("compare").onclick = () => $("ask").reportValidity() && conversation.send({ compares: true });
$("stop").onclick = () => conversation.stop();
$("settings").oninput = ({ target }) => conversation.setSetting(target.id, target.value);
$("unfold").onclick = () => unfoldSettings(!$("settings").classList.contains("unfolded"));
// The browser cannot point at a wrong value that is hidden.
$("settings").addEventListener("invalid", () => unfoldSettings(true), { capture: true });
document.onkeydown = (event) => {
  // A held Escape, which may just have closed a dialog, must not go on to stop the answer.
  if (event.key !== "Escape" || event.repeat || belongsToInputMethod(event)) return;
  if (document.querySelector("dialog[open]")) return;
  if ($("editor")) closeEditor();
  else conversation?.stop();
};
// Images are accepted even for a text model, since the server's error then explains the reason and the remedy.
document.onpaste = ({ clipboardData, target }) => {
  // Office programs copy an image of the text along with it, which must not get in the way of a text model.
  if (!takesImages && clipboardData.getData("text/plain")) return;
  boxAt(target).attach(clipboardData.files);
};
document.ondragover = (event) => {
  if (event.dataTransfer.types.includes("Files")) event.preventDefault();
};
document.ondrop = (event) => {
  if (!event.dataTransfer.files.length) return;
  event.preventDefault(); // or the browser would leave the page to show the file
  boxAt(event.target).attach(event.dataTransfer.files);
};
