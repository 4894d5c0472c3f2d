// Keeps a conversation within the model's context, by the same rules as the terminal's chat.
// Dropping a turn changes the prompt's prefix, which misses the prefix cache. So half of the history is dropped at once.

import { promptText, userMessage } from "./messages.mjs";
import { joinResults } from "./results.mjs";

const CHARACTERS_PER_IMAGE = 2000;
const TOO_LONG_CODES = ["context_length_exceeded", "body_too_large"];

class NothingLeftToDrop extends Error {}

function charactersOf({ prompt, answerText }) {
  return promptText(prompt).length + answerText.length + CHARACTERS_PER_IMAGE * (prompt.images?.length ?? 0);
}

// What the model sees of a conversation. Each entry of `history` has a `prompt` and an `answerText`.
export class ContextWindow {
  constructor(system, history, prompt, droppedTurns) {
    Object.assign(this, { system, history, prompt, droppedTurns });
  }

  get messages() {
    const messages = this.system.trim() ? [{ role: "system", content: this.system }] : [];
    for (const { prompt, answerText } of this.history.slice(this.droppedTurns)) {
      messages.push(userMessage(prompt), { role: "assistant", content: answerText });
    }
    return [...messages, userMessage(this.prompt)];
  }

  // Returns the error text, which blames the larger of the system prompt and the new message.
  describeOverflow() {
    const isSystemLarger = this.system.length > charactersOf({ prompt: this.prompt, answerText: "" });
    if (isSystemLarger) return "The system prompt leaves no room for this message, even without any earlier turns.";
    return "This message is too long even without any earlier turns.";
  }

  // Returns whether there was a turn to drop. The newest one is spared unless it is the only one.
  dropOldTurns() {
    const sizes = this.history.slice(this.droppedTurns).map(charactersOf);
    if (!sizes.length) return false;
    let excessCharacters = sizes.reduce((sum, size) => sum + size) / 2;
    do {
      excessCharacters -= sizes.shift();
      this.droppedTurns++;
    } while (excessCharacters > 0 && sizes.length > 1);
    return true;
  }
}

// Calls `send` with the messages, and with fewer for as long as the server finds them too long. Returns its result.
export async function sendWhatFits(context, send) {
  const { droppedTurns } = context;
  for (;;) {
    try {
      return await send({ messages: context.messages });
    } catch (error) {
      if (!TOO_LONG_CODES.includes(error.code)) throw error;
      if (context.dropOldTurns()) continue;
      context.droppedTurns = droppedTurns; // dropping turns has not helped, so the history is kept
      throw new NothingLeftToDrop(`${context.describeOverflow()} ${error.message}`);
    }
  }
}

// Like `sendWhatFits`, but if the answer reaches the end of the context, drops old turns and continues it.
// `send` appends to `answer`, which has the `text` so far and can be `clear`ed.
export async function answerInFull(context, send, answer, maxTokens) {
  let latest = await sendWhatFits(context, send);
  let total = latest;
  while (latest.facts?.is_context_full) {
    const remainingTokens = maxTokens && maxTokens - total.usage.completion_tokens;
    if (remainingTokens <= 0 || !context.dropOldTurns()) break;
    if (answer.text) {
      const begun = { role: "assistant", content: answer.text };
      const fields = { continue_final_message: true, max_tokens: remainingTokens };
      try {
        latest = await sendWhatFits(context, ({ messages }) => send({ ...fields, messages: [...messages, begun] }));
      } catch (error) {
        if (error instanceof NothingLeftToDrop) break; // the answer alone fills the context, so it stays cut
        throw error;
      }
      total = joinResults(total, latest);
    } else {
      answer.clear(); // the reasoning begins again, as in `dspark run`
      latest = await sendWhatFits(context, send);
      total = latest;
    }
  }
  return total;
}

export function describeDrop(droppedTurns) {
  const turns = droppedTurns === 1 ? "turn" : `${droppedTurns} turns`;
  return `The context is full, so the model no longer sees the first ${turns} of this conversation.`;
}
