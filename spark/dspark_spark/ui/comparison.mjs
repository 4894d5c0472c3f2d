// Shows the same answer generated without and with speculative decoding: whether the texts agree, and the speedup.
// Drafts are the speculated tokens. An answer is a list of pieces of "text" and "thought" (reasoning), and its result
// has its token counts and times. Index 0 is the run without drafts, and index 1 the run with them.

import { element } from "./dom.mjs";
import { inSeconds, rateOf, usedOnlyLookup, waitOf } from "./results.mjs";
import { timingOf, tokensPerSecond } from "./timing.mjs";
import { joinPieces } from "./turns.mjs";

const MIN_NOTABLE_SPEEDUP = 1.05; // rates that differ by less than this factor count as equal

function describeVerdict([first, second], [withoutDrafts, withDrafts]) {
  if (["text", "thought"].some((part) => joinPieces(first, part) !== joinPieces(second, part))) {
    return [element("b", "bad", "The texts differ."), " In bf16 and on GPUs a near-tie can fall the other way."];
  }
  const sameText = element("span", "same", "✓ The text is the same");
  const verdict = (className, text) => [element("b", className, text), sameText];
  if (![withoutDrafts, withDrafts].every(tokensPerSecond)) return verdict("", "The answer is too short to be timed");
  if (!withDrafts.speculation?.verified) return verdict("", "No drafts were used: none were found, or none saved time");
  const speedup = tokensPerSecond(withDrafts) / tokensPerSecond(withoutDrafts);
  const method = usedOnlyLookup(withDrafts.speculation) ? "with prompt lookup alone" : "with drafts";
  if (speedup > MIN_NOTABLE_SPEEDUP) return verdict("good", `${speedup.toFixed(2)} times as fast ${method}`);
  return verdict("", speedup < 1 / MIN_NOTABLE_SPEEDUP ? `Slower ${method} this time` : `About as fast ${method}`);
}

// The answers without and with drafts side by side, above their decoding times.
export class Comparison {
  #verdict = element("p", "verdict", "Answering twice…");

  constructor(answerViews) {
    this.answerViews = answerViews;
    this.runs = ["Without drafts", "With drafts"].map((title, index) => {
      const bar = element("i", index ? "drafter" : "");
      const time = element("b", "time");
      const rate = element("span", "rate quiet");
      const wait = element("span", "wait quiet");
      const row = element("div", "run", title, element("div", "bar", bar), time, rate, wait);
      const column = element("div", "", element("h3", "quiet", title), answerViews[index].node);
      return { seconds: 0, bar, time, rate, wait, row, column };
    });
    const texts = element("div", "texts", ...this.runs.map((run) => run.column));
    const result = element("div", "result", this.#verdict, ...this.runs.map((run) => run.row));
    this.node = element("div", "comparison", texts, result);
  }

  // Shows the running answer's end, and its seconds of decoding so far.
  progress(index, seconds) {
    const { node } = this.answerViews[index];
    node.scrollTop = node.scrollHeight;
    this.#showSeconds(index, seconds);
  }

  #showSeconds(index, seconds) {
    this.runs[index].time.textContent = inSeconds((this.runs[index].seconds = seconds));
    const longest = Math.max(...this.runs.map((run) => run.seconds));
    for (const run of this.runs) run.bar.style.width = `${longest && (100 * run.seconds) / longest}%`;
  }

  ended(index, result) {
    const { node } = this.answerViews[index];
    if (node.isConnected) node.scrollTop = 0;
    this.#showSeconds(index, timingOf(result).decodeSeconds);
    this.runs[index].rate.textContent = rateOf(result);
    this.runs[index].wait.textContent = waitOf(result);
  }

  conclude({ answers, results }) {
    results.forEach((result, index) => this.ended(index, result));
    this.#verdict.replaceChildren(...(results.length === 2 ? describeVerdict(answers, results) : []));
  }
}
