// Renders a model's answer as Markdown, also while it streams. Its text reaches the DOM only as text nodes.
//
// An answer is a list of pieces, each [part, text, isDrafted]. The part is "text" or "thought" (reasoning), and
// `isDrafted` marks text from accepted draft tokens, which the page highlights. markdown.mjs turns the text into
// virtual nodes with `tag`, `own` (the element's properties) and `children`, or with a `job` for typeset.mjs.

import { $, element } from "./dom.mjs";
import { parse } from "./markdown.mjs";
import { typeset } from "./typeset.mjs";

const signatures = new WeakMap(); // the tag and the properties with which each DOM node was created

// Updates the DOM nodes from `domNode` on to match `virtualNodes`. Matching nodes are reused, so selections survive.
function patch(parent, virtualNodes, domNode = parent.firstChild) {
  for (const wanted of virtualNodes) {
    const isText = typeof wanted === "string";
    const signature = isText ? "" : wanted.tag + JSON.stringify(wanted.own);
    if (signatures.get(domNode) !== signature) {
      const created = isText ? new Text() : Object.assign(document.createElement(wanted.tag), wanted.own);
      signatures.set(created, signature);
      if (domNode) domNode.replaceWith(created);
      else parent.append(created);
      domNode = created;
    }
    if (wanted.job?.latex) domNode.dataset.source = wanted.job.source; // for selection.mjs
    if (wanted.job) typeset(domNode, wanted.job);
    else if (!isText) patch(domNode, wanted.children);
    else if (!wanted.startsWith(domNode.data)) domNode.data = wanted;
    else if (wanted.length > domNode.length) domNode.appendData(wanted.slice(domNode.length));
    domNode = domNode.nextSibling;
  }
  while (domNode?.nextSibling) domNode.nextSibling.remove();
  domNode?.remove();
}

// Renders one growing Markdown text. Blocks that can no longer change are "done", and are not parsed again.
class MarkdownView {
  node = element("div", "markdown");
  #text = "";
  #drafted = ""; // a "1" or a "0" for each character of the text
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
    if (pieces !== this.#pieces) this.#clear(); // the answer was restarted, since its reasoning filled the context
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
