// The form below the chat. It shows the unsent prompt and the settings of a conversation, and hands each change to it.

import { readAttachment } from "./attachments.mjs";
import { DEFAULT_SETTINGS } from "./conversation.mjs";
import { $, action, element, fill, setAvailable } from "./dom.mjs";
import { takesImages } from "./models.mjs";
import { fileLabel, thumbnail } from "./turn_view.mjs";

const INPUT_METHOD_KEY_CODE = 229;

let conversation = null;
let drawnPrompt = {};

// Safari ends an IME composition before the keydown of the key that ends it, so only the key code identifies that key.
const belongsToInputMethod = (event) => event.isComposing || event.keyCode === INPUT_METHOD_KEY_CODE;

const attach = (files) => conversation.attach([...files], readAttachment);

// Setting an equal value would move the caret, and end a composition.
function setValue(id, value) {
  if ($(id).value !== value) $(id).value = value;
}

// Returns an attachment's preview with a button that removes it. `kind` is "images" or "files".
function withRemoveButton(preview, kind, index) {
  const remove = action("", "Remove this attachment", () => {
    conversation.changeUnsent({ [kind]: conversation.unsent[kind].toSpliced(index, 1) });
    $("prompt").focus();
  });
  remove.append("×");
  return element("span", "attachment", preview, remove);
}

function showAttachments({ images, files }) {
  if (images === drawnPrompt.images && files === drawnPrompt.files) return;
  drawnPrompt = { images, files };
  $("attachments").replaceChildren(
    ...images.map((url, index) => withRemoveButton(thumbnail(url), "images", index)),
    ...files.map((file, index) => withRemoveButton(fileLabel(file), "files", index)),
  );
}

function dismissFileProblems() {
  conversation.dismissFileProblems();
  $("prompt").focus();
}

export function showComposer(shown) {
  conversation = shown;
  const { unsent, settings, fileProblems } = conversation;
  setValue("prompt", unsent.question);
  for (const name of Object.keys(DEFAULT_SETTINGS)) setValue(name, settings[name]);
  showAttachments(unsent);
  const dismiss = action("dismiss", "Dismiss these warnings", dismissFileProblems);
  fill("file-problems", fileProblems.length ? [`${fileProblems.join(" ")} `, dismiss] : []);
  // Each button keeps its place, so that a click that was meant for one cannot hit another.
  setAvailable("stop", conversation.isRunning);
  setAvailable("compare", conversation.canSend);
  setAvailable("send", conversation.canSend);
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
$("prompt").oninput = () => conversation.changeUnsent({ question: $("prompt").value });
$("prompt").onkeydown = (event) => {
  if (belongsToInputMethod(event)) return;
  if (event.key === "Escape") conversation.cancelEdit();
  if (event.key !== "Enter" || event.shiftKey) return;
  event.preventDefault();
  $("ask").requestSubmit();
};
$("settings").oninput = ({ target }) => conversation.setSetting(target.id, target.value);
$("unfold").onclick = () => unfoldSettings(!$("settings").classList.contains("unfolded"));
// The browser cannot point at a wrong value that is hidden.
$("settings").addEventListener("invalid", () => unfoldSettings(true), { capture: true });
$("attach").onclick = () => $("files").click();
$("files").onchange = () => {
  attach($("files").files);
  $("files").value = ""; // or the same file could not be chosen again
  $("prompt").focus();
};
// Images are accepted even for a text model, since the server's error then explains the reason and the remedy.
document.onpaste = ({ clipboardData }) => {
  // Office programs copy an image of the text along with it, which must not get in the way of a text model.
  if (!takesImages && clipboardData.getData("text/plain")) return;
  attach(clipboardData.files);
};
document.ondragover = (event) => {
  if (event.dataTransfer.types.includes("Files")) event.preventDefault();
};
document.ondrop = (event) => {
  if (!event.dataTransfer.files.length) return;
  event.preventDefault(); // or the browser would leave the page to show the file
  attach(event.dataTransfer.files);
};
