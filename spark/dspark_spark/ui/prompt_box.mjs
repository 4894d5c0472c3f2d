// A form in which the user writes a prompt and attaches files: the message box, or the editor of an earlier question.

import { readAttachment } from "./attachments.mjs";
import { action, belongsToInputMethod, element, setValue } from "./dom.mjs";
import { fileLabel, thumbnail } from "./turn_view.mjs";

export class PromptBox {
  #text;
  #attachments;
  #conversation = null;
  #turnId = null;
  #drawnPrompt = {};

  constructor(form) {
    const fileChooser = form.querySelector("[type=file]");
    this.#text = form.querySelector(".prompt");
    this.#attachments = form.querySelector(".attachments");
    this.#text.oninput = () => this.#conversation.changeUnsent(this.#turnId, { question: this.#text.value });
    this.#text.onkeydown = (event) => {
      if (event.key !== "Enter" || event.shiftKey || belongsToInputMethod(event)) return;
      event.preventDefault();
      if (!event.repeat) form.requestSubmit(); // a held Enter was meant for the field or button that had the focus before
    };
    form.querySelector(".attach").onclick = () => fileChooser.click();
    fileChooser.onchange = () => {
      this.attach(fileChooser.files);
      fileChooser.value = ""; // or the same file could not be chosen again
      this.#text.focus();
    };
  }

  // Shows the rewrite of the turn `turnId`, or the conversation's draft if that is null.
  show(conversation, turnId) {
    this.#conversation = conversation;
    this.#turnId = turnId;
    const { question, images, files } = conversation.unsent(turnId);
    setValue(this.#text, question);
    if (images === this.#drawnPrompt.images && files === this.#drawnPrompt.files) return;
    this.#drawnPrompt = { images, files };
    this.#attachments.replaceChildren(
      ...images.map((url, index) => this.#withRemoveButton(thumbnail(url), "images", index)),
      ...files.map((file, index) => this.#withRemoveButton(fileLabel(file), "files", index)),
    );
  }

  attach(files) {
    this.#conversation.attach(this.#turnId, [...files], readAttachment);
  }

  // Returns an attachment's preview with a button that removes it. `kind` is "images" or "files".
  #withRemoveButton(preview, kind, index) {
    const remove = action("", "Remove this attachment", () => {
      this.#conversation.changeUnsent(this.#turnId, { [kind]: this.#drawnPrompt[kind].toSpliced(index, 1) });
      this.#text.focus();
    });
    remove.append("×");
    return element("span", "attachment", preview, remove);
  }
}
