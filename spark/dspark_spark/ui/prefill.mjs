// The progress of a long prefill, as a bar in the place of the answer that it delays.

import { element } from "./dom.mjs";
import { following } from "./scrolling.mjs";

const SHOWN_AFTER_MS = 1000; // a shorter prefill would only flicker

const formatCount = (count) => Math.round(count).toLocaleString("en-US");

function describe({ total, cache, processed, time_ms }) {
  const percent = Math.floor((100 * processed) / total);
  const parts = [
    `Prefill: ${formatCount(processed)} of ${formatCount(total)} prompt tokens (${percent}%)`,
    `${formatCount(cache)} cached`,
  ];
  if (processed > cache && time_ms) parts.push(`${formatCount((1000 * (processed - cache)) / time_ms)} tokens/s`);
  return parts.join(" · ");
}

export class PrefillBar {
  #bar = Object.assign(element("progress", ""), { ariaLabel: "Prefill of the prompt" });
  #text = element("p", "quiet");
  #node = element("div", "prefill", this.#bar, this.#text);
  #answerNode;
  #timer = null;

  constructor(answerNode) {
    this.#answerNode = answerNode;
  }

  // Takes the `prompt_progress` of a chunk, or nothing if no prefill goes on.
  update(progress) {
    if (!progress || progress.processed >= progress.total) return this.#remove();
    Object.assign(this.#bar, { max: progress.total, value: progress.processed });
    this.#text.textContent = describe(progress);
    this.#timer ??= setTimeout(() => following(() => this.#answerNode.after(this.#node)), SHOWN_AFTER_MS);
  }

  #remove() {
    clearTimeout(this.#timer);
    this.#timer = null;
    this.#node.remove();
  }
}
