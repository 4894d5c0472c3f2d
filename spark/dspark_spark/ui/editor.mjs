// The form in which an earlier question is rewritten. There is one, and it moves into the turn that is being edited.

import { $, setAvailable } from "./dom.mjs";
import { PromptBox } from "./prompt_box.mjs";
import { versionAt } from "./versions.mjs";

const form = $("editor"); // `$` finds it and its parts only while it is open
export const editorBox = new PromptBox(form);

let conversation = null;

function describeEffect({ turns, editedId }) {
  const laterTurns = versionAt(turns, editedId).length - 1;
  const others = laterTurns === 1 ? " and the next one" : ` and the next ${laterTurns}`;
  return `The new answer replaces this turn${laterTurns ? others : ""}. You can undo that.`;
}

// Shows the editor below `questionNode`, or closes it if there is none.
export function showEditor(shown, questionNode) {
  conversation = shown;
  if (!questionNode) return form.remove();
  if (questionNode.nextSibling !== form) questionNode.after(form); // moving it would take its focus
  editorBox.show(conversation, conversation.editedId);
  $("edit-effect").textContent = describeEffect(conversation);
  setAvailable("send-edit", conversation.canSend(conversation.editedId));
}

// Ends the edit by calling `end`, and hands the keyboard's focus to the button that opens the editor again.
function leave(end) {
  const turnNode = form.parentNode;
  end();
  turnNode.querySelector(".question button").focus();
}

export const closeEditor = () => leave(() => conversation.closeEdit());

$("close-edit").onclick = closeEditor;
$("discard-edit").onclick = () => leave(() => conversation.discardEdit());
form.onsubmit = (event) => {
  event.preventDefault();
  if (!conversation.canSend(conversation.editedId) || !$("ask").reportValidity()) return;
  $("prompt").focus();
  conversation.sendEdit();
};
