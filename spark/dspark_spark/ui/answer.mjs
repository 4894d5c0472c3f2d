// A model's answer in the document, while it grows. Its text becomes text nodes only.

import { parse } from "./markdown.mjs";

export function element(tag, className, ...children) {
  const made = Object.assign(document.createElement(tag), { className });
  made.append(...children);
  return made;
}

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
    if (!isText) patch(old, one.children);
    else if (!one.startsWith(old.data)) old.data = one;
    else if (one.length > old.length) old.appendData(one.slice(old.length));
    old = old.nextSibling;
  }
  while (old?.nextSibling) old.nextSibling.remove();
  old?.remove();
}

// Only the blocks that may still change are parsed again.
class Markdown {
  node = element("div", "markdown");
  #open = "";
  #drafted = "";
  #lastDone = null;

  add(text, drafted) {
    const shown = text.replaceAll("\r", "").replaceAll("\0", "\ufffd");
    this.#open += shown;
    this.#drafted += (drafted ? "1" : "0").repeat(shown.length);
  }

  draw() {
    const { blocks, done } = parse(this.#open, this.#drafted);
    const next = () => (this.#lastDone ? this.#lastDone.nextSibling : this.node.firstChild);
    patch(this.node, blocks, next());
    for (let count = 0; count < done.blocks; count++) this.#lastDone = next();
    [this.#open, this.#drafted] = [this.#open.slice(done.characters), this.#drafted.slice(done.characters)];
  }
}

export class Answer {
  node = element("div", "answer");
  text = "";
  thought = "";
  pieces = []; // the arguments of `add` so far, from which the answer can be made again
  #views = { text: new Markdown(), thought: new Markdown() };
  #changed = new Set();
  #fold = element("details", "thought", element("summary", "", "Reasoning"), this.#views.thought.node);
  #isFoldedByHand = false;

  constructor(pieces = []) {
    this.node.append(this.#views.text.node);
    this.#fold.firstChild.onclick = () => (this.#isFoldedByHand = true);
    for (const piece of pieces) this.add(...piece);
    this.draw();
  }

  // `part` is "text", or "thought" for reasoning. Stored chats contain these names.
  add(part, text, drafted) {
    if (!text) return;
    const last = this.pieces.at(-1);
    if (last?.[0] === part && last[2] === drafted) last[1] += text;
    else this.pieces.push([part, text, drafted]);
    this[part] += text;
    this.#views[part].add(text, drafted);
    this.#changed.add(this.#views[part]);
  }

  // The reasoning is unfolded until the text begins.
  draw() {
    for (const view of this.#changed) view.draw();
    this.#changed.clear();
    if (this.thought && !this.#fold.parentNode) this.node.prepend(this.#fold);
    if (!this.#isFoldedByHand) this.#fold.open = !this.text;
  }
}

// Browsers offer `navigator.clipboard` only on HTTPS and on localhost.
async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const focused = document.activeElement;
  const field = Object.assign(element("textarea", "unseen"), { value: text, readOnly: true });
  document.body.append(field);
  field.select();
  const isCopied = document.execCommand("copy");
  field.remove();
  focused?.focus({ preventScroll: true });
  if (!isCopied) throw new Error("The browser did not copy.");
}

// The button says for a moment how it went.
export async function copyWith(button, text) {
  button.dataset.said = await copy(text).then(() => "Copied", () => "Not copied");
  setTimeout(() => delete button.dataset.said, 1500);
}
