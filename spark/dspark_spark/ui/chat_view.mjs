// Shows the turns of one conversation. All state is in the conversation, so this view can be dropped at any time.
// A long chat opens with its last turns, and adds the earlier ones in small steps, to keep the page responsive.
//
// A turn is a prompt with its answer. The conversation's `attempt` is the answer that is running.

import { $ } from "./dom.mjs";
import { showEditor } from "./editor.mjs";
import { following, scrollToEnd } from "./scrolling.mjs";
import { TurnView } from "./turn_view.mjs";
import { isAnswered } from "./turns.mjs";
import { versionAt } from "./versions.mjs";

const TURNS_PER_STEP = 20;
// After a drawing, the next waits for this many times its duration, so that a long answer cannot freeze the page.
const DRAW_PAUSE_FACTOR = 10;
const MAX_DRAW_PAUSE_MS = 1000;

export class ChatView {
  conversation;
  #turnViews = new Map(); // by turn
  #firstDrawnIndex = 0;
  #latestSentId = null; // of the turn that was running or queued last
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
    const { attempt, queuedIds, shownTurns } = this.conversation;
    const sentId = queuedIds.at(-1) ?? attempt?.turn.id;
    // An old message that had no answer is answered where it stands.
    const isAtEnd = shownTurns.findLast((turn) => turn.id === sentId || isAnswered(turn))?.id === sentId;
    if (sentId && sentId !== this.#latestSentId && isAtEnd) scrollToEnd();
    this.#latestSentId = sentId;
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
    const { turns, shownTurns, editedId, isRunning } = this.conversation;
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
    const answered = turns.filter(isAnswered);
    const latest = answered.findLast((turn) => !turn.isRepetition);
    const editedTurns = editedId ? versionAt(turns, editedId) : [];
    const toBeReplaced = new Set(editedTurns);
    let next = box.firstChild;
    for (const turn of drawnTurns) {
      const view = this.#viewOf(turn);
      view.draw();
      view.node.classList.toggle("latest", turn === latest);
      view.node.classList.toggle("edited", turn === editedTurns[0]);
      view.node.classList.toggle("to-be-replaced", toBeReplaced.has(turn));
      if (view.node === next) next = next.nextSibling;
      else box.insertBefore(view.node, next);
    }
    showEditor(this.conversation, this.#turnViews.get(editedTurns[0])?.questionNode);
    box.ariaBusy = isRunning;
    box.classList.toggle("mixed", new Set(answered.map((turn) => turn.model).filter(Boolean)).size > 1);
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
