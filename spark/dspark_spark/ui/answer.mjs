// Shows a model's answer, also while it grows. Its text becomes text nodes only.
//
// An answer is a list of pieces, each [part, text, isDrafted]. The part is "text" or "thought" (reasoning), and
// `isDrafted` marks text from accepted draft tokens, which the page highlights.
// markdown.mjs turns the text into nodes of `tag`, `own` (properties) and `children`, or with a `job` for typeset.mjs.

import { $, element } from "./dom.mjs";
import { parse } from "./markdown.mjs";
import { typeset } from "./typeset.mjs";

const kinds = new WeakMap(); // the tag and the properties that an element was made with

// Makes `old` and the nodes after it equal to `wanted`. What fits stays, so that selections and clicks last.
function patch(parent, wanted, old = parent.firstChild) {
  for (const one of wanted) {
    const isText = typeof one === "string";
    const kind = isText ? "" : one.tag + JSON.stringify(one.own);
    if (kinds.get(old) !== kind) {
      const made = isText ? new Text() : Object.assign(document.createElement(one.tag), one.own);
      kinds.set(made, kind);
      if (old) old.replaceWith(made);
      else parent.append(made);
      old = made;
    }
    if (one.job?.latex) old.dataset.source = one.job.source; // for selection.mjs
    if (one.job) typeset(old, one.job);
    else if (!isText) patch(old, one.children);
    else if (!one.startsWith(old.data)) old.data = one;
    else if (one.length > old.length) old.appendData(one.slice(old.length));
    old = old.nextSibling;
  }
  while (old?.nextSibling) old.nextSibling.remove();
  old?.remove();
}

// Only the blocks that may still change are parsed again.
class MarkdownView {
  node = element("div", "markdown");
  #text = "";
  #drafted = "";
  #doneCharacters = 0;
  #lastDone = null;

  add(text, drafted) {
    const shown = text.replaceAll("\r", "").replaceAll("\0", "\ufffd");
    this.#text += shown;
    this.#drafted += (drafted ? "1" : "0").repeat(shown.length);
  }

  draw() {
    const start = this.#doneCharacters;
    const highlightsCode = $("colours").value !== "drafts";
    const { blocks, done } = parse(this.#text.slice(start), this.#drafted.slice(start), highlightsCode);
    const next = () => (this.#lastDone ? this.#lastDone.nextSibling : this.node.firstChild);
    patch(this.node, blocks, next());
    for (let count = 0; count < done.blocks; count++) this.#lastDone = next();
    this.#doneCharacters += done.characters;
  }
}

export class AnswerView {
  node = element("div", "answer");
  #pieces = null;
  #views;
  #fold;
  #isFoldedByHand = false;
  #hasText = false;
  #shownPieces = 0; // of which the last may still grow
  #shownCharacters = 0; // of that last piece

  // Draws what `pieces` has gained since the last call. The reasoning is unfolded until the text begins.
  draw(pieces) {
    if (pieces !== this.#pieces) this.#clear(); // reasoning that filled the context begins again
    this.#pieces = pieces;
    const changedParts = new Set();
    for (let index = Math.max(this.#shownPieces - 1, 0); index < pieces.length; index++) {
      const [part, text, isDrafted] = pieces[index];
      this.#views[part].add(index < this.#shownPieces ? text.slice(this.#shownCharacters) : text, isDrafted);
      changedParts.add(part);
    }
    this.#shownPieces = pieces.length;
    this.#shownCharacters = pieces.at(-1)?.[1].length ?? 0;
    for (const part of changedParts) this.#views[part].draw();
    this.#hasText ||= changedParts.has("text");
    if (changedParts.has("thought") && !this.#fold.parentNode) this.node.prepend(this.#fold);
    if (!this.#isFoldedByHand) this.#fold.open = !this.#hasText;
  }

  #clear() {
    this.#views = { text: new MarkdownView(), thought: new MarkdownView() };
    this.#fold = element("details", "thought", element("summary", "", "Reasoning"), this.#views.thought.node);
    this.#fold.firstChild.onclick = () => (this.#isFoldedByHand = true);
    this.#hasText = false;
    this.#shownPieces = 0;
    this.node.replaceChildren(this.#views.text.node);
  }
}
