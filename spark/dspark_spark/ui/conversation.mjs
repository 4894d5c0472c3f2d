// The state of one conversation: its turns, unsent prompts, model, settings and running answer. It uses no DOM.
//
// A turn is a prompt with its answer. `draft` is the prompt in the message box, and has nothing to do with draft tokens.
// Three rules keep the user's work:
// - The message box only ever appends a turn. An earlier question is rewritten apart from it, in `rewrites`.
// - Whatever is sent is in `turns` at once, and is saved with them, whether or not it gets an answer.
// - A new answer replaces turns only once it is complete or the user keeps it, and they remain as a version (versions.mjs).

import { randomId } from "./ids.mjs";
import { EMPTY_PROMPT, isBlank, isSamePrompt, joinPrompts, promptOf } from "./messages.mjs";
import { hasAnswerText, isAnswered, isComparison, isComplete, isProvisional, withoutAnswer } from "./turns.mjs";
import { addHiddenVersion, addVersion, allTurns, spliceVersion, switchVersion } from "./versions.mjs";

const TITLE_CHARACTERS = 60;
export const DEFAULT_SETTINGS = { system: "", temperature: "", length: "", reasoning: "" }; // empty: the server decides

export class Conversation {
  turns; // as turns.mjs describes them; at most one is provisional
  model; // the name that the user chose, or else that of the first model to answer
  settings;
  copyNumber; // 0, or one more than that of the chat from which a conflict between tabs has split this one
  draft;
  rewrites; // the unsent new prompts of earlier turns, by the turn's id
  editedId; // null, or the id of the turn whose editor is open, which it never is while an answer runs
  // Null, or the running answer: { turn, askedModel, progress }. When it ends, `turn` takes the place of its id in `turns`.
  attempt;
  queuedIds = []; // the turns that are answered next
  fileProblems = []; // why files were not attached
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
    this.rewrites = state.rewrites ?? {};
    this.editedId = state.editedId ?? null;
    this.attempt = state.attempt ?? null;
  }

  get content() {
    return { model: this.model, settings: this.settings, turns: this.turns, copyNumber: this.copyNumber };
  }

  get unsentState() {
    return { draft: this.draft, rewrites: this.rewrites, editedId: this.editedId, attempt: this.attempt };
  }

  get title() {
    const { question, files } = this.turns[0] ?? this.draft;
    const subject = question.trim() || files?.[0]?.name || "Untitled";
    const title = subject.slice(0, TITLE_CHARACTERS).replace(/\s+/g, " ");
    return this.copyNumber ? `${title} (copy ${this.copyNumber})` : title;
  }

  get isRunning() {
    return Boolean(this.attempt);
  }

  get isReadingFiles() {
    return this.#filesBeingRead > 0;
  }

  get hasUnsentWork() {
    return this.isRunning || this.isReadingFiles || !isBlank(this.draft) || Object.keys(this.rewrites).length > 0;
  }

  // The turns with the running answer, which stands where it will be once it is complete.
  get shownTurns() {
    const running = this.attempt?.turn;
    if (!running) return this.turns;
    if (!running.replacesId) return this.#turnsWith(running);
    return spliceVersion(this.#turnsWithout(running), running.replacesId, [running]);
  }

  setModel(name) {
    this.model = name;
    this.onChange("content");
  }

  setSetting(name, value) {
    this.settings = { ...this.settings, [name]: value };
    this.onChange("content");
  }

  // Returns the rewrite of the turn `turnId`, or the draft if that is null. The next three methods take the same.
  unsent(turnId) {
    return turnId ? (this.rewrites[turnId] ?? EMPTY_PROMPT) : this.draft;
  }

  canSend(turnId) {
    return !this.isReadingFiles && !isBlank(this.unsent(turnId));
  }

  changeUnsent(turnId, fields) {
    const prompt = { ...this.unsent(turnId), ...fields };
    if (turnId) this.rewrites[turnId] = prompt;
    else this.draft = prompt;
    this.onChange("unsent");
  }

  // `readFile` gets a file and the unsent prompt. It returns a prompt of that file alone, or throws the reason not to.
  async attach(turnId, files, readFile) {
    this.#filesBeingRead += files.length;
    for (const file of files) {
      this.onChange("unsent");
      try {
        const attachment = await readFile(file, this.unsent(turnId));
        this.changeUnsent(turnId, joinPrompts(this.unsent(turnId), attachment));
      } catch (error) {
        this.fileProblems = [...this.fileProblems, `${file.name} ${error.message}.`];
      }
      this.#filesBeingRead--;
    }
    this.onChange("unsent");
  }

  dismissFileProblems() {
    this.fileProblems = [];
    this.onChange("unsent");
  }

  // Opens the editor of a turn, with the rewrite that the user has left there or has sent in vain.
  beginEdit(turn) {
    if (this.isRunning) return;
    this.closeEdit();
    if (this.turns.some(({ replacesId }) => replacesId === turn.id)) this.dismiss();
    this.rewrites[turn.id] ??= promptOf(turn);
    this.editedId = turn.id;
    this.onChange("unsent");
  }

  // Closes the editor, and keeps its rewrite if that differs from the question.
  closeEdit() {
    const id = this.editedId;
    if (!id) return;
    if (!this.isReadingFiles && isSamePrompt(this.rewrites[id], this.#turnOf(id))) delete this.rewrites[id];
    this.editedId = null;
    this.onChange("unsent");
  }

  discardEdit() {
    delete this.rewrites[this.editedId];
    this.editedId = null;
    this.onChange("unsent");
  }

  // Sends the rewrite in the editor. Its answer will replace the edited turn and the later ones.
  async sendEdit() {
    const id = this.editedId;
    if (!id || !this.canSend(id)) return;
    const turn = { ...newTurn(this.rewrites[id]), replacesId: id };
    this.fileProblems = [];
    this.discardEdit();
    await this.answer(turn);
  }

  // Appends the draft as a turn. While an answer is running, that turn is queued.
  async send({ compares = false } = {}) {
    if (!this.canSend(null)) return;
    const turn = newTurn(this.draft, compares);
    this.draft = EMPTY_PROMPT;
    this.fileProblems = [];
    if (!this.isRunning) return this.answer(turn);
    this.turns = [...this.turns, turn];
    this.queuedIds = [...this.queuedIds, turn.id];
    this.onChange("content");
  }

  // Asks a question that did not come from the message box.
  async ask(question) {
    await this.answer(newTurn({ question }));
  }

  async regenerate(turn) {
    await this.answer({ ...newTurn(turn, isComparison(turn)), replacesId: turn.id });
  }

  // Generates this turn's answer twice more with the same model and settings, without and with speculative decoding.
  async repeat(original) {
    await this.answer({ ...newTurn({ question: original.question }, true), isRepetition: true }, original);
  }

  // Generates the answer of a new turn, or of one that has none, and then those of the queued turns.
  async answer(sentTurn, repeatedTurn = null) {
    if (this.isRunning) return;
    this.closeEdit();
    if (this.turns.find(isProvisional) !== sentTurn) this.#setProvisionalAside();
    sentTurn = this.#turnOf(sentTurn.id) ?? sentTurn; // it may just have got another version
    this.turns = this.#turnsWith(sentTurn);
    const placeId = repeatedTurn?.id ?? sentTurn.replacesId ?? sentTurn.id;
    const earlierTurns = this.turns.slice(0, this.turns.indexOf(this.#turnOf(placeId)));
    const history = earlierTurns.filter((turn) => isAnswered(turn) && !turn.isRepetition);
    const turn = { ...withoutAnswer(sentTurn), settings: repeatedTurn?.settings ?? this.settings };
    const attempt = { turn, askedModel: repeatedTurn?.model ?? this.model };
    this.attempt = attempt;
    this.#controller = new AbortController();
    const { signal } = this.#controller;
    this.onChange("content");
    try {
      await this.#generate({ attempt, history, repeatedTurn, signal, onProgress: () => this.onChange("progress") });
    } catch (error) {
      if (!signal.aborted) turn.failure = error.message;
    }
    if (signal.aborted) return;
    this.#finishAttempt();
    const [nextId, ...laterIds] = this.queuedIds;
    this.queuedIds = laterIds;
    if (nextId) await this.answer(this.#turnOf(nextId));
  }

  // Ends the running answer. That also works for one that a reload has cut off.
  stop() {
    if (!this.isRunning) return;
    this.#controller?.abort();
    this.queuedIds = [];
    this.#finishAttempt();
  }

  // Lets a provisional turn replace the turns that it was meant for, although its answer is incomplete.
  keep(turn) {
    if (this.isRunning) return;
    this.closeEdit();
    this.#replaceWith(turn);
    this.onChange("content");
  }

  // Removes the provisional turn, if there is one. A rewritten question returns to the turn that it was to replace.
  dismiss() {
    const turn = this.turns.find(isProvisional);
    if (!turn || this.isRunning) return;
    const id = turn.replacesId;
    const rewrite = this.unsent(id); // it has one only if the provisional turn came from another tab
    const isRewritten = id && !isSamePrompt(turn, this.#turnOf(id)) && !isSamePrompt(turn, rewrite);
    if (isRewritten) this.rewrites[id] = joinPrompts(promptOf(turn), rewrite);
    this.turns = this.#turnsWithout(turn);
    this.onChange("content");
  }

  // Shows another version of the conversation from `turn` on.
  switchVersion(turn, versionIndex) {
    if (this.isRunning) return;
    this.closeEdit();
    this.#setProvisionalAside();
    this.turns = switchVersion(this.turns, turn.id, versionIndex);
    this.onChange("content");
  }

  // Deletes a message that has no answer, with all that the user has written in its place.
  deleteMessage({ id }) {
    if (this.editedId === id) this.editedId = null;
    delete this.rewrites[id];
    this.turns = this.turns.filter((turn) => turn.id !== id && turn.replacesId !== id);
    this.queuedIds = this.queuedIds.filter((queuedId) => queuedId !== id);
    this.onChange("content");
  }

  // Takes the content that another tab has stored. A prompt whose turn is gone moves to the message box.
  replaceContent(content) {
    this.#setContent(content);
    const knownIds = new Set(allTurns(this.turns).map((turn) => turn.id));
    for (const [id, prompt] of Object.entries(this.rewrites)) {
      if (knownIds.has(id)) continue;
      this.draft = joinPrompts(prompt, this.draft);
      delete this.rewrites[id];
    }
    if (!this.#turnOf(this.editedId)) this.editedId = null;
    const cutOff = this.attempt?.turn; // by a reload, since the content is not replaced under a running answer
    if (cutOff && !knownIds.has(cutOff.id)) this.draft = joinPrompts(promptOf(cutOff), this.draft);
    // The fragment must not overwrite an answer or a version that the other tab has given to its turn.
    const storedTurn = this.#turnOf(cutOff?.id);
    if (!storedTurn || hasAnswerText(storedTurn) || storedTurn.otherVersions) this.attempt = null;
    this.onChange("unsent");
  }

  #setContent({ turns = [], model = null, settings, copyNumber = 0 }) {
    this.turns = turns;
    this.model = model;
    this.settings = { ...DEFAULT_SETTINGS, ...settings };
    this.copyNumber = copyNumber;
  }

  #turnOf(id) {
    return this.turns.find((turn) => turn.id === id);
  }

  // Returns the turns with `turn` in the place of its id, or else at the end.
  #turnsWith(turn) {
    const index = this.turns.findIndex(({ id }) => id === turn.id);
    return index < 0 ? [...this.turns, turn] : this.turns.with(index, turn);
  }

  #turnsWithout(turn) {
    return this.turns.filter(({ id }) => id !== turn.id);
  }

  // Removes the provisional turn when the user goes on without it. A rewritten question stays as a version, for Redo.
  #setProvisionalAside() {
    const turn = this.turns.find(isProvisional);
    if (!turn) return;
    const { replacesId, ...version } = turn;
    this.turns = this.#turnsWithout(turn);
    const isRewritten = replacesId && !isSamePrompt(turn, this.#turnOf(replacesId));
    if (isRewritten) this.turns = addHiddenVersion(this.turns, replacesId, version);
  }

  #finishAttempt() {
    const { turn, askedModel } = this.attempt;
    // A new chat may have inherited the name of a model that this server does not have.
    const isFirstAnswer = !this.turns.some(isAnswered) && this.model === askedModel;
    if (hasAnswerText(turn) && (isFirstAnswer || !this.model)) this.model = turn.model;
    const hasSucceeded = hasAnswerText(turn) && isComplete(turn);
    if (hasSucceeded && turn.replacesId) this.#replaceWith(turn);
    else this.turns = this.#turnsWith(turn);
    // The queued messages were written as a sequel to an answer. They stay as turns, for the user to send.
    if (!hasSucceeded) this.queuedIds = [];
    this.attempt = null;
    this.onChange("content");
  }

  #replaceWith(turn) {
    const otherTurns = this.#turnsWithout(turn);
    const { replacesId } = turn;
    delete turn.replacesId;
    this.turns = addVersion(otherTurns, replacesId, turn);
  }
}

function newTurn(prompt, compares = false) {
  return { id: randomId(), ...promptOf(prompt), answers: compares ? [[], []] : [[]], results: [] };
}
