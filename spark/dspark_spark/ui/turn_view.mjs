// Shows one turn: its prompt, its answer or comparison, and the note and buttons below them.
//
// A comparison is the same answer without and with speculative decoding, and a repetition is a comparison of an earlier
// turn. The conversation's `attempt` holds a turn while its answer is running, or after it has failed.

import { AnswerView } from "./answer.mjs";
import { Comparison } from "./comparison.mjs";
import { $, action, copyWith, element } from "./dom.mjs";
import { engineLoad } from "./models.mjs";
import { PrefillBar } from "./prefill.mjs";
import { counts, rateOf } from "./results.mjs";
import { answerText, hasAnswerText, isComparison, isComplete } from "./turns.mjs";

export const thumbnail = (url) => Object.assign(element("img", "thumbnail"), { src: url, alt: "An attached image" });

export function fileLabel({ name, text }) {
  return element("span", "file", name, element("span", "quiet", ` · ${text.length.toLocaleString("en")} characters`));
}

function describeWait(turn, { isLoading, isPending }) {
  if (isLoading) return `Loading ${turn.model}…`;
  if (!isPending || !engineLoad?.waiting) return null;
  return `Waiting in the server's queue… Requests: ${engineLoad.running} running, ${engineLoad.waiting} waiting.`;
}

function describeOutcome(turn) {
  if (!isComplete(turn)) return [turn.failure ?? "Stopped."];
  if (isComparison(turn)) return [`With drafts: ${counts(turn.results[1])}`];
  const rate = rateOf(turn.results[0]);
  return [...(rate ? [element("b", "", rate), " · "] : []), counts(turn.results[0])];
}

// Returns a button that goes away when it is pressed, and therefore hands the keyboard's focus to the message box.
function vanishingAction(name, title, work) {
  return action(name, title, (button) => {
    if (button.matches(":focus-visible")) $("prompt").focus();
    work();
  });
}

export class TurnView {
  node;
  #conversation;
  #turn;
  #answerViews;
  #comparison;
  #prefillBar;
  #question;
  #notice = element("p", "notice");
  #note = element("p", "note quiet");
  #phase = null;

  constructor(conversation, turn) {
    this.#conversation = conversation;
    this.#turn = turn;
    this.#answerViews = turn.answers.map(() => new AnswerView());
    this.#comparison = isComparison(turn) ? new Comparison(this.#answerViews) : null;
    const answerNode = (this.#comparison ?? this.#answerViews[0]).node;
    this.#prefillBar = new PrefillBar(answerNode);
    this.#question = element("div", "question", Object.assign(element("p", "user", turn.question), { dir: "auto" }));
    this.node = element("div", "turn", this.#question, answerNode, this.#notice, this.#note);
    const attached = [...(turn.images ?? []).map(thumbnail), ...(turn.files ?? []).map(fileLabel)];
    if (attached.length) this.node.prepend(element("div", "attached", ...attached));
  }

  // A turn changes only while it is running, and when its phase does.
  draw() {
    const turn = this.#turn;
    const attempt = this.#conversation.attempt?.turn === turn ? this.#conversation.attempt : null;
    const endedPhase = attempt ? "failed" : "ended";
    const phase = attempt?.isRunning ? "running" : endedPhase;
    if (phase === this.#phase && phase !== "running") return;
    this.#phase = phase;
    this.node.classList.toggle("running", phase === "running");
    this.node.classList.toggle("failed", phase === "failed");
    turn.answers.forEach((pieces, index) => this.#answerViews[index].draw(pieces));

    const progress = (phase === "running" && attempt.progress) || {};
    const notice = describeWait(turn, progress) ?? turn.notice ?? "";
    if (this.#notice.textContent !== notice) this.#notice.textContent = notice;
    this.#prefillBar.update(progress.prefill);
    if (phase === "running") this.#drawComparisonProgress(progress);
    else this.#drawEnd(attempt);
  }

  #drawComparisonProgress({ decodeSeconds = 0 }) {
    const { results } = this.#turn;
    if (results.length === 1) this.#comparison?.ended(0, results[0]);
    if (results.length < 2) this.#comparison?.progress(results.length, decodeSeconds);
  }

  #drawEnd(failedAttempt) {
    const turn = this.#turn;
    this.#comparison?.conclude(turn);
    const outcome = element("span", turn.failure ? "bad" : "", ...describeOutcome(turn));
    if (turn.model && !failedAttempt) outcome.append(element("span", "author", ` · ${turn.model}`));
    const actions = element("span", "actions", ...(failedAttempt ? this.#failedActions() : this.#actions()));
    if (hasAnswerText(turn)) actions.prepend(action("copy", "Copy the answer", (button) => copyWith(button, answerText(turn))));
    const consequence = failedAttempt?.replacedCount ? [element("span", "", "The earlier answer stays.")] : [];
    this.#note.replaceChildren(outcome, ...consequence, actions);
    if (failedAttempt || turn.isRepetition) return;
    this.#question.prepend(action("edit", "Edit this message, or cancel that", () => this.#toggleEdit()));
  }

  #toggleEdit() {
    if (this.#conversation.edit) this.#conversation.cancelEdit();
    else this.#conversation.beginEdit(this.#turn);
    $("prompt").focus();
  }

  #actions() {
    const turn = this.#turn;
    if (turn.isRepetition) return [];
    const regenerate = () => this.#conversation.regenerate(turn);
    const actions = [vanishingAction("regenerate", "Regenerate this answer", regenerate)];
    if (isComparison(turn) || !isComplete(turn)) return actions;
    const title = "Was it faster? Answer the same again, without drafts and then with them";
    return [...actions, vanishingAction("again", title, () => this.#conversation.repeat(turn))];
  }

  #failedActions() {
    const dismiss = vanishingAction("dismiss", "Dismiss this unanswered turn", () => this.#conversation.dismissAttempt());
    if (!hasAnswerText(this.#turn)) return [dismiss];
    const title = "Keep this instead of the earlier answer, although it is incomplete";
    return [vanishingAction("keep", title, () => this.#conversation.keepAttempt()), dismiss];
  }
}
