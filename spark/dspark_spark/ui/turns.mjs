// A turn of a conversation, as the plain data that the browser stores. It has:
//   question, images, files   the prompt, as messages.mjs describes it
//   answers                   one list of pieces, or two in a comparison
//   results                   the counts and times of those answers that are complete
//   failure                   why an answer is not complete, unless the user stopped it
//   model, contextTokens      the name and the context length of the model that answered
//   droppedTurns, notice      how many earlier turns that model did not see, and what the user was told about it
//   isRepetition              true for "Was it faster?", which is shown but is no part of the conversation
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
export const hasAnswerText = (turn) => countedAnswer(turn).some(([part]) => part === "text");

// Returns a turn that any release has stored in today's form. Earlier ones marked a repetition by its `messages`.
export function upgradeTurn({ messages, ...turn }) {
  return messages ? { ...turn, isRepetition: true } : turn;
}
