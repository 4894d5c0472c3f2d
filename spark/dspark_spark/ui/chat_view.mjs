// Shows the turns of one conversation. All state is in the conversation, so this view can be dropped at any time.
// A long chat opens with its last turns, and adds the earlier ones in small steps, to keep the page responsive.
//
// A turn is a prompt with its answer. The conversation's `attempt` is the answer that is running, or has just failed.

import { $, following } from "./dom.mjs";
import { TurnView } from "./turn_view.mjs";

const TURNS_PER_STEP = 20;
// After a drawing, the next waits for this many times its duration, so that a long answer cannot freeze the page.
const DRAW_PAUSE_FACTOR = 10;
const MAX_DRAW_PAUSE_MS = 1000;

export class ChatView {
  conversation;
  #turnViews = new Map(); // by turn
  #firstDrawnIndex = 0;
  #followedAttempt = null;
  #progressTimer = null;
  #nextDrawMs = 0;
  #stepTimer = null;

  constructor(conversation) {
    this.conversation = conversation;
    $("messages").replaceChildren();
    this.draw();
    scrollToEnd();
  }

  close() {
    clearTimeout(this.#progressTimer);
    clearTimeout(this.#stepTimer);
  }

  draw() {
    following(() => this.#drawTurns());
    const { attempt, isRunning } = this.conversation;
    if (isRunning && attempt !== this.#followedAttempt) scrollToEnd();
    this.#followedAttempt = attempt;
  }

  // Schedules a redraw of the running answer, unless one is already scheduled.
  drawProgress() {
    const draw = () => {
      const beganMs = performance.now();
      following(() => this.#turnViews.get(this.conversation.attempt?.turn)?.draw());
      const pauseMs = Math.min(DRAW_PAUSE_FACTOR * (performance.now() - beganMs), MAX_DRAW_PAUSE_MS);
      this.#nextDrawMs = performance.now() + pauseMs;
      this.#progressTimer = null;
    };
    this.#progressTimer ??= setTimeout(draw, this.#nextDrawMs - performance.now());
  }

  #drawTurns() {
    const { turns, shownTurns, edit, isRunning } = this.conversation;
    const box = $("messages");
    // If another tab has changed the chat, all of its turns are new, and it opens again from its end.
    if (!this.#turnViews.has(shownTurns[this.#firstDrawnIndex])) {
      this.#firstDrawnIndex = Math.max(shownTurns.length - TURNS_PER_STEP, 0);
    }
    const drawnTurns = new Set(shownTurns.slice(this.#firstDrawnIndex));
    for (const [turn, view] of this.#turnViews) {
      if (drawnTurns.has(turn)) continue;
      view.node.remove();
      this.#turnViews.delete(turn);
    }
    const latest = turns.findLast((turn) => !turn.isRepetition);
    let next = box.firstChild;
    for (const turn of drawnTurns) {
      const view = this.#viewOf(turn);
      view.draw();
      view.node.classList.toggle("latest", turn === latest);
      view.node.classList.toggle("edited", turn === turns[edit?.index]);
      if (view.node === next) next = next.nextSibling;
      else box.insertBefore(view.node, next);
    }
    box.ariaBusy = isRunning;
    box.classList.toggle("editing", Boolean(edit));
    box.classList.toggle("mixed", new Set(turns.map((turn) => turn.model).filter(Boolean)).size > 1);
    if (this.#firstDrawnIndex) this.#stepTimer ??= setTimeout(() => this.#drawEarlierTurns());
  }

  #viewOf(turn) {
    if (!this.#turnViews.has(turn)) this.#turnViews.set(turn, new TurnView(this.conversation, turn));
    return this.#turnViews.get(turn);
  }

  #drawEarlierTurns() {
    const box = $("messages");
    const pixelsToEnd = box.scrollHeight - box.scrollTop;
    this.#stepTimer = null;
    this.#firstDrawnIndex = Math.max(this.#firstDrawnIndex - TURNS_PER_STEP, 0);
    this.#viewOf(this.conversation.shownTurns[this.#firstDrawnIndex]); // else `#drawTurns` would restart at the end
    this.#drawTurns();
    box.scrollTop = box.scrollHeight - pixelsToEnd;
  }
}

function scrollToEnd() {
  $("messages").scrollTop = $("messages").scrollHeight;
}
