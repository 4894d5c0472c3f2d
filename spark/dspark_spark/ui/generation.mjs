// Requests the answer for a conversation's `attempt`, the turn (a prompt with its answer) that is being generated.
// A comparison answers twice, without and with speculative decoding. A repetition is a comparison of an earlier turn.
// Dropped turns are the oldest turns, which no longer fit into the model's context.

import { checkTextSize } from "./attachments.mjs";
import { stream } from "./completion.mjs";
import { ContextWindow, answerInFull, describeDrop, sendWhatFits } from "./context.mjs";
import { describeModel } from "./models.mjs";
import { answerText, isComparison, joinPieces } from "./turns.mjs";

// Returns the settings as fields of a request. Those that are left empty are the server's to choose.
function requestFields({ temperature, length, reasoning }) {
  const asNumber = (text) => (text === "" ? undefined : Number(text));
  return {
    temperature: asNumber(temperature),
    max_tokens: asNumber(length),
    enable_thinking: { on: true, off: false }[reasoning],
  };
}

// Returns how many old turns stay dropped. Another model, or a longer context, may have room for them again.
function countStillDropped(turn, history) {
  const previous = history.at(-1);
  if (previous?.model !== turn.model) return 0;
  // The card of a model that is not loaded may lack the context length.
  const contextTokens = turn.contextTokens ?? previous.contextTokens;
  const lastDroppingTurn = history.findLast((earlier) => earlier.notice) ?? previous;
  return contextTokens > lastDroppingTurn.contextTokens ? 0 : previous.droppedTurns;
}

// The answers of a comparison run one after the other, so that they do not compete for cores.
async function compare(turn, context, send) {
  const [seed, ...salts] = crypto.getRandomValues(new Uint32Array(3));
  for (const [index, salt] of salts.entries()) {
    // One seed makes the texts equal. A salt for each keeps the second from finding its prompt in the cache.
    const sendRun = ({ messages }) => send({ messages, seed, cache_salt: `${salt}`, dspark_speculate: index > 0 });
    turn.results.push(await (turn.isRepetition ? sendRun(context) : sendWhatFits(context, sendRun)));
  }
}

// Fills in `attempt.turn` by its `settings`. Keeps `attempt.progress` current: `isLoading`, or what `stream` reports.
// `history` has the turns that the model is to see. `repeatedTurn` is the original of a repetition.
export async function generate({ attempt, history, repeatedTurn, signal, onProgress }) {
  const { turn, askedModel } = attempt;
  const { name, isLoaded, contextTokens } = await describeModel(askedModel, signal);
  await checkTextSize(turn).catch((error) => Promise.reject(new Error(`This message ${error.message}.`)));
  signal.throwIfAborted();
  if (repeatedTurn?.model && name !== repeatedTurn.model) {
    throw new Error(`${repeatedTurn.model} wrote that answer, and is not on this server.`);
  }
  turn.model = name;
  turn.contextTokens = contextTokens;
  turn.droppedTurns = (repeatedTurn ? repeatedTurn.droppedTurns : countStillDropped(turn, history)) ?? 0;
  attempt.progress = { isLoading: !isLoaded };
  onProgress();

  const exchanges = history.map((earlier) => ({ prompt: earlier, answerText: answerText(earlier) }));
  const context = new ContextWindow(turn.settings.system, exchanges, repeatedTurn ?? turn, turn.droppedTurns);
  const onChunk = (progress) => {
    // A drop counts only once the server has accepted the shorter prompt.
    if (context.droppedTurns !== turn.droppedTurns) {
      turn.droppedTurns = context.droppedTurns;
      turn.notice = describeDrop(turn.droppedTurns);
    }
    attempt.progress = progress;
    onProgress();
  };
  const chosenFields = requestFields(turn.settings);
  const send = async (fields) => {
    attempt.progress = { ...attempt.progress, isPending: true }; // a queued request has no chunk before a heartbeat
    const result = await stream(name, { ...chosenFields, ...fields }, turn.answers[turn.results.length], signal, onChunk);
    turn.contextTokens = result.facts?.max_model_len ?? turn.contextTokens;
    return result;
  };
  if (isComparison(turn)) return compare(turn, context, send);
  const answer = {
    get text() {
      return joinPieces(turn.answers[0]);
    },
    clear: () => (turn.answers[0] = []),
  };
  turn.results.push(await answerInFull(context, send, answer, chosenFields.max_tokens));
}
