// The state of one conversation: its turns, unsent prompt, model, settings and running answer. It uses no DOM.
//
// A turn is a prompt with its answer. `draft` is the unsent prompt, and has nothing to do with draft tokens.
// `attempt` holds a turn while its answer is running, or after it has failed.
// It replaces earlier turns only once it is complete, or by `keepAttempt`.
// Whatever the user has typed or attached stays in `draft`, `edit`, `attempt` or `turns` until the user removes it.

import { EMPTY_PROMPT, isBlank, joinPrompts, promptOf } from "./messages.mjs";
import { hasAnswerText, isComparison, isComplete } from "./turns.mjs";

const TITLE_CHARACTERS = 60;
export const DEFAULT_SETTINGS = { system: "", temperature: "", length: "", reasoning: "" }; // empty: the server decides

export class Conversation {
  turns; // as turns.mjs describes them
  model; // the name that the user chose, or else that of the first model to answer
  settings;
  draft; // the prompt of the next turn
  edit; // null, or the `index` of the turn that is being rewritten, with its new `prompt`
  // Null, or { turn, index, replacedCount, origin, isRunning, askedModel }. `turn` will replace `replacedCount` turns at
  // `index`. If no answer comes, its prompt returns to the field that `origin` names, "draft" or "edit", if any.
  attempt;
  fileProblems = []; // why files were not attached to the unsent prompt
  // Gets the kind of each change: "content" (turns, model or settings), "progress" (a growing answer), or "unsent".
  onChange = () => {};
  #generate;
  #controller = null;
  #filesBeingRead = 0;

  // `generate` writes an answer, as in generation.mjs. `state` has any of the fields of `content` and `unsentState`.
  constructor(generate, state = {}) {
    this.#generate = generate;
    this.#setContent(state);
    this.draft = state.draft ?? EMPTY_PROMPT;
    this.edit = state.edit ?? null;
    this.attempt = state.attempt ?? null;
  }

  get content() {
    return { model: this.model, settings: this.settings, turns: this.turns };
  }

  get unsentState() {
    return { draft: this.draft, edit: this.edit, attempt: this.attempt };
  }

  get title() {
    const { question, files } = this.turns[0] ?? this.attempt?.turn ?? this.draft;
    const subject = question.trim() || files?.[0]?.name || "Untitled";
    return subject.slice(0, TITLE_CHARACTERS).replace(/\s+/g, " ");
  }

  // The prompt in the message box.
  get unsent() {
    return this.edit?.prompt ?? this.draft;
  }

  get isRunning() {
    return Boolean(this.attempt?.isRunning);
  }

  get hasUnsentWork() {
    return Boolean(this.edit || this.attempt || this.#filesBeingRead) || !isBlank(this.draft);
  }

  get canSend() {
    return !this.isRunning && !this.#filesBeingRead && !isBlank(this.unsent);
  }

  // The turns with the attempt: in its future place while it runs, and at the end if it has failed.
  get shownTurns() {
    if (!this.attempt) return this.turns;
    const { turn, index, replacedCount } = this.attempt;
    return this.isRunning ? this.turns.toSpliced(index, replacedCount, turn) : [...this.turns, turn];
  }

  setModel(name) {
    this.model = name;
    this.onChange("content");
  }

  setSetting(name, value) {
    this.settings = { ...this.settings, [name]: value };
    this.onChange("content");
  }

  changeUnsent(fields) {
    const prompt = { ...this.unsent, ...fields };
    if (this.edit) this.edit = { ...this.edit, prompt };
    else this.draft = prompt;
    this.onChange("unsent");
  }

  // `readFile` gets a file and the unsent prompt. It returns a prompt of that file alone, or throws the reason not to.
  async attach(files, readFile) {
    this.#filesBeingRead += files.length;
    for (const file of files) {
      try {
        const attachment = await readFile(file, this.unsent);
        this.changeUnsent(joinPrompts(this.unsent, attachment));
      } catch (error) {
        this.fileProblems = [...this.fileProblems, `${file.name} ${error.message}.`];
      }
      this.#filesBeingRead--;
      this.onChange("unsent");
    }
  }

  dismissFileProblems() {
    this.fileProblems = [];
    this.onChange("unsent");
  }

  beginEdit(turn) {
    if (this.isRunning || this.edit) return;
    this.edit = { index: this.turns.indexOf(turn), prompt: promptOf(turn) };
    this.onChange("unsent");
  }

  cancelEdit() {
    this.edit = null;
    this.onChange("unsent");
  }

  // Sends the prompt in the message box. An edit replaces its turn and all later ones.
  async send({ compares = false } = {}) {
    if (!this.canSend) return;
    const prompt = this.unsent;
    const index = this.edit?.index ?? this.turns.length;
    const origin = this.edit ? "edit" : "draft";
    if (this.edit) this.edit = null;
    else this.draft = EMPTY_PROMPT;
    this.fileProblems = [];
    await this.#run({ turn: newTurn(prompt, compares), index, replacedCount: this.turns.length - index, origin });
  }

  // Asks a question that did not come from the message box. If it gets no answer, it is put into that box.
  async ask(question) {
    await this.#run({ turn: newTurn({ question }, false), index: this.turns.length, replacedCount: 0, origin: "draft" });
  }

  async regenerate(turn) {
    const index = this.turns.indexOf(turn);
    await this.#run({ turn: newTurn(promptOf(turn), isComparison(turn)), index, replacedCount: 1 });
  }

  // Generates this turn's answer twice more with the same model, without and with speculative decoding.
  async repeat(original) {
    const turn = { ...newTurn({ question: original.question }, true), isRepetition: true };
    await this.#run({ turn, index: this.turns.length, replacedCount: 0 }, original);
  }

  // Ends the running answer. That also works for one that a reload has cut off.
  stop() {
    if (!this.isRunning) return;
    this.#controller?.abort();
    this.#finishAttempt();
  }

  // Lets the incomplete answer of a failed attempt replace its turns after all.
  keepAttempt() {
    const { turn, index, replacedCount } = this.attempt;
    const isEditKept = this.edit?.index === index && JSON.stringify(this.edit.prompt) === JSON.stringify(promptOf(turn));
    if (isEditKept) this.edit = null;
    if (this.edit?.index > index && this.edit.index < index + replacedCount) this.#moveEditToDraft();
    this.#commit();
  }

  // Forgets a failed attempt. Its prompt is not lost: it is back in the message box, or belongs to an existing turn.
  dismissAttempt() {
    this.attempt = null;
    this.onChange("unsent");
  }

  // Takes the content that another tab has stored. Indices are then invalid, so an edit or a sent prompt becomes the draft.
  replaceContent(content) {
    if (this.isRunning && this.attempt.origin) this.draft = joinPrompts(promptOf(this.attempt.turn), this.draft);
    this.attempt = null;
    this.#moveEditToDraft();
    this.#setContent(content);
    this.onChange("unsent");
  }

  #setContent({ turns = [], model = null, settings }) {
    this.turns = turns;
    this.model = model;
    this.settings = { ...DEFAULT_SETTINGS, ...settings };
  }

  #moveEditToDraft() {
    if (this.edit) this.draft = joinPrompts(this.edit.prompt, this.draft);
    this.edit = null;
  }

  async #run(placement, repeatedTurn = null) {
    if (this.isRunning) return;
    const attempt = { ...placement, isRunning: true, askedModel: repeatedTurn?.model ?? this.model };
    const earlierTurns = this.turns.slice(0, repeatedTurn ? this.turns.indexOf(repeatedTurn) : attempt.index);
    const history = earlierTurns.filter((turn) => !turn.isRepetition && hasAnswerText(turn));
    this.attempt = attempt;
    this.#controller = new AbortController();
    const { signal } = this.#controller;
    this.onChange("unsent");
    try {
      await this.#generate({
        attempt,
        history,
        repeatedTurn,
        settings: this.settings,
        signal,
        onProgress: () => this.onChange("progress"),
      });
    } catch (error) {
      if (!signal.aborted) attempt.turn.failure = error.message;
    }
    if (!signal.aborted) this.#finishAttempt();
  }

  #finishAttempt() {
    const { turn, index, replacedCount, origin } = this.attempt;
    this.attempt.isRunning = false;
    // A turn with only reasoning is not kept: it would be shown, although later requests leave it out of the history.
    const isAnswered = hasAnswerText(turn) || (turn.isRepetition && isComplete(turn));
    const isUsable = isAnswered && (isComplete(turn) || !replacedCount);
    if (isUsable) return this.#commit();
    if (origin === "edit") this.edit = { index, prompt: promptOf(turn) };
    if (origin === "draft") this.draft = joinPrompts(promptOf(turn), this.draft);
    this.onChange("unsent");
  }

  #commit() {
    const { turn, index, replacedCount, askedModel } = this.attempt;
    // A new chat may have inherited the name of a model that this server does not have.
    const isFirstAnswer = !this.turns.length && this.model === askedModel;
    if (isFirstAnswer || !this.model) this.model = turn.model;
    this.turns = this.turns.toSpliced(index, replacedCount, turn);
    this.attempt = null;
    this.onChange("content");
  }
}

function newTurn(prompt, compares) {
  return { ...promptOf(prompt), answers: compares ? [[], []] : [[]], results: [] };
}
