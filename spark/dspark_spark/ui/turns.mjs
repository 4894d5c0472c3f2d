// A turn of a conversation, as the plain data that the browser stores. It has:
//   id                        unique among the turns that are shown together
//   question, images, files   the prompt, as messages.mjs describes it
//   answers                   one list of pieces, or two in a comparison
//   results                   the counts and times of those answers that are complete
//   failure                   why an answer is not complete, unless the user stopped it
//   model, contextTokens      the name and the context length of the model that answered
//   settings                  the conversation's settings when the answer began; missing up to release 0.10.0
//   droppedTurns, notice      how many earlier turns that model did not see, and what the user was told about it
//   isRepetition              true for "Was it faster?", which is shown but is no part of the conversation
//   replacesId                the turn that this edit or regeneration is to replace, as long as it has not done so
//   otherVersions             with `versionIndex`, what Undo and Redo bring back, as versions.mjs describes it
// A piece is `[part, text, isDrafted]`. Its part is "text", or "thought" for reasoning.

export const isComparison = (turn) => turn.answers.length > 1;
export const isComplete = (turn) => turn.results.length === turn.answers.length;

export function addPiece(pieces, part, text, isDrafted) {
  if (!text) return;
  const last = pieces.at(-1);
  if (last?.[0] === part && last[2] === isDrafted) last[1] += text;
  else pieces.push([part, text, isDrafted]);
}

export function joinPieces(pieces, wantedPart = "text") {
  return pieces.reduce((joined, [part, text]) => (part === wantedPart ? joined + text : joined), "");
}

// The second answer of a comparison counts only once it is complete.
const countedAnswer = (turn) => (isComplete(turn) ? turn.answers.at(-1) : turn.answers[0]);

export const answerText = (turn) => joinPieces(countedAnswer(turn));
export const hasAnswerText = (turn) => countedAnswer(turn).some(([part, text]) => part === "text" && /\S/.test(text));

// A turn with only reasoning is not answered, since later requests leave the reasoning out.
export const isAnswered = (turn) => !turn.replacesId && (hasAnswerText(turn) || (turn.isRepetition && isComplete(turn)));

// Whether it is an edit, a regeneration or a repetition that has not succeeded. The next answer removes such a turn.
export const isProvisional = (turn) => Boolean(turn.replacesId || turn.isRepetition) && !isAnswered(turn);

export function withoutAnswer({ failure, notice, ...turn }) {
  return { ...turn, answers: turn.answers.map(() => []), results: [] };
}

// Returns why a turn's answer is incomplete or empty, or null if it is neither.
export function explainMissingAnswer(turn) {
  const hasBegun = turn.settings || hasAnswerText(turn);
  if (!isComplete(turn)) return turn.failure ?? (hasBegun ? "Stopped." : "Not answered.");
  if (hasAnswerText(turn)) return null;
  const { isCut, facts } = turn.results.at(-1);
  if (!isCut) return "The answer is empty: the model ended it without any text.";
  const when = joinPieces(countedAnswer(turn), "thought") ? "during the reasoning" : "before any text";
  if (facts?.is_context_full) return `The answer is empty: the context of ${facts.max_model_len} tokens was full ${when}.`;
  return `The answer is empty: the limit on tokens was reached ${when}. Raise Max tokens.`;
}

// Returns a turn that any release has stored in today's form. Earlier ones marked a repetition by its `messages`.
// Up to release 0.10.0 a turn had no id, so each tab must derive the same one from its `index`.
export function upgradeTurn({ messages, ...turn }, index) {
  return { id: `${index}`, ...turn, ...(messages && { isRepetition: true }) };
}
