// Shows one turn: its prompt, its answer or comparison, and the note and buttons below them.
//
// A comparison is the same answer without and with speculative decoding, and a repetition is a comparison of an earlier
// turn. The conversation's `attempt` holds a turn while its answer is running.

import { AnswerView } from "./answer.mjs";
import { streamsHoldAllConnections } from "./api.mjs";
import { Comparison } from "./comparison.mjs";
import { $, action, copyWith, element } from "./dom.mjs";
import { engineLoad } from "./models.mjs";
import { PrefillBar } from "./prefill.mjs";
import { counts, rateOf } from "./results.mjs";
import {
  answerText, explainMissingAnswer, hasAnswerText, isAnswered, isComparison, isComplete, isProvisional,
} from "./turns.mjs";
import { allTurns } from "./versions.mjs";

export const thumbnail = (url) => Object.assign(element("img", "thumbnail"), { src: url, alt: "An attached image" });

export function fileLabel({ name, text }) {
  return element("span", "file", name, element("span", "quiet", ` · ${text.length.toLocaleString("en")} characters`));
}

// `progress` is missing until the server has answered the first request for this turn.
function describeWait(turn, progress) {
  if (!progress && streamsHoldAllConnections()) return "Waiting for another answer to end, since the browser allows only six…";
  const { isLoading, isPending } = progress ?? {};
  if (isLoading) return `Loading ${turn.model}…`;
  if (!isPending || !engineLoad?.waiting) return null;
  return `Waiting in the server's queue… Requests: ${engineLoad.running} running, ${engineLoad.waiting} waiting.`;
}

function describeOutcome(turn) {
  const reason = explainMissingAnswer(turn);
  if (reason) return [reason];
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
  questionNode;
  #conversation;
  #turn;
  #answerViews;
  #comparison;
  #prefillBar;
  #editButton = null;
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
    this.questionNode = element("div", "question", Object.assign(element("p", "user", turn.question), { dir: "auto" }));
    this.node = element("div", "turn", this.questionNode, answerNode, this.#notice, this.#note);
    const attached = [...(turn.images ?? []).map(thumbnail), ...(turn.files ?? []).map(fileLabel)];
    if (attached.length) this.node.prepend(element("div", "attached", ...attached));
  }

  // A turn changes only while it is running, and when its phase does.
  draw() {
    const turn = this.#turn;
    const phase = this.#currentPhase();
    this.#drawEditButton(phase);
    if (phase === this.#phase && phase !== "running") return;
    this.node.classList.remove(this.#phase);
    this.node.classList.add(phase);
    this.#phase = phase;
    turn.answers.forEach((pieces, index) => this.#answerViews[index].draw(pieces));

    const isRunning = phase === "running";
    const progress = isRunning ? this.#conversation.attempt.progress : null;
    const notice = (isRunning && describeWait(turn, progress)) || turn.notice || "";
    if (this.#notice.textContent !== notice) this.#notice.textContent = notice;
    this.#prefillBar.update(progress?.prefill);
    if (isRunning) this.#drawComparisonProgress(progress ?? {});
    else this.#drawEnd();
  }

  // The phase is also a class of the turn's node.
  #currentPhase() {
    const { attempt, queuedIds } = this.#conversation;
    if (attempt?.turn === this.#turn) return "running";
    if (queuedIds.includes(this.#turn.id)) return "queued";
    if (isProvisional(this.#turn)) return "provisional";
    return isAnswered(this.#turn) ? "answered" : "unanswered";
  }

  #drawEditButton(phase) {
    const turn = this.#turn;
    if (turn.isRepetition || !["answered", "unanswered"].includes(phase)) return;
    const hasRewrite = turn.id in this.#conversation.rewrites;
    const [name, title] = hasRewrite ? ["resume-edit", "Resume edit of this message"] : ["edit", "Edit this message"];
    if (this.#editButton?.className === name) return;
    this.#editButton?.remove();
    this.#editButton = action(name, title, () => {
      this.#conversation.beginEdit(turn);
      $("editor").scrollIntoView({ block: "nearest" });
      $("rewrite").focus();
    });
    this.questionNode.prepend(this.#editButton);
  }

  #drawComparisonProgress({ decodeSeconds = 0 }) {
    const { results } = this.#turn;
    if (results.length === 1) this.#comparison?.ended(0, results[0]);
    if (results.length < 2) this.#comparison?.progress(results.length, decodeSeconds);
  }

  #drawEnd() {
    const turn = this.#turn;
    this.#comparison?.conclude(turn);
    const words = this.#phase === "queued" ? ["Queued."] : describeOutcome(turn);
    const outcome = element("span", turn.failure ? "bad" : "", ...words);
    if (turn.model && this.#phase === "answered") outcome.append(element("span", "author", ` · ${turn.model}`));
    const actions = element("span", "actions", ...this.#actionsOfPhase(), ...this.#versionActions());
    if (hasAnswerText(turn)) actions.prepend(action("copy", "Copy the answer", (button) => copyWith(button, answerText(turn))));
    const consequence = turn.replacesId ? [element("span", "", "The earlier answer stays.")] : [];
    this.#note.replaceChildren(outcome, ...consequence, actions);
  }

  #actionsOfPhase() {
    if (this.#phase === "answered") return this.#answerActions();
    return this.#phase === "provisional" ? this.#provisionalActions() : this.#messageActions();
  }

  #answerActions() {
    const turn = this.#turn;
    if (turn.isRepetition) return [];
    const regenerate = () => this.#conversation.regenerate(turn);
    const actions = [vanishingAction("regenerate", "Regenerate this answer", regenerate)];
    if (isComparison(turn) || !isComplete(turn)) return actions;
    const title = "Was it faster? Answer the same again, without drafts and then with them";
    return [...actions, vanishingAction("again", title, () => this.#conversation.repeat(turn))];
  }

  #provisionalActions() {
    const turn = this.#turn;
    const dismiss = vanishingAction("dismiss", "Dismiss this unfinished turn", () => this.#conversation.dismiss());
    if (turn.isRepetition) return [dismiss];
    if (!hasAnswerText(turn)) return [this.#sendAction(), dismiss];
    const title = "Keep this instead of the earlier answer, although it is incomplete";
    return [vanishingAction("keep", title, () => this.#conversation.keep(turn)), this.#sendAction(), dismiss];
  }

  #messageActions() {
    const turn = this.#turn;
    if (allTurns([turn]).some(isAnswered)) return [this.#sendAction()]; // deleting it would take its versions' answers along
    const erase = () => confirm("Delete this message?") && this.#conversation.deleteMessage(turn);
    return [this.#sendAction(), vanishingAction("delete-message", "Delete this message", erase)];
  }

  #sendAction() {
    return vanishingAction("retry", "Send this message", () => this.#conversation.answer(this.#turn));
  }

  #versionActions() {
    const { otherVersions = [], versionIndex = 0 } = this.#turn;
    const switchTo = (index) => () => this.#conversation.switchVersion(this.#turn, index);
    const undo = vanishingAction("undo", "Undo: bring back what this turn has replaced", switchTo(versionIndex - 1));
    const redo = vanishingAction("redo", "Redo: bring back the newer version of this turn", switchTo(versionIndex + 1));
    return [...(versionIndex > 0 ? [undo] : []), ...(versionIndex < otherVersions.length ? [redo] : [])];
  }
}
