// Streams one chat completion into the pieces of an answer.
//
// A piece is [part, text, isDrafted]. The part is "text" or "thought" (reasoning), and `isDrafted` marks accepted draft
// tokens. The server reports those as a chunk's `origins`: each token's length in bytes, and whether it was a draft.

import { streamChunks } from "./api.mjs";
import { Stopwatch } from "./timing.mjs";
import { addPiece } from "./turns.mjs";

const COMMON_FIELDS = {
  stream: true,
  stream_options: { include_usage: true },
  return_progress: true,
  dspark_token_origins: true,
  dspark_chat: true,
};

// Splits a chunk's text into a [text, isDrafted] for each token. It works backwards, since the text may begin with
// bytes of earlier tokens that the server had held back.
function piecesOf(text, origins) {
  const characters = [...text];
  const tokenBytes = origins?.token_bytes ?? [];
  const encoder = new TextEncoder();
  const pieces = [];
  let bytes = 0;
  for (let index = tokenBytes.length - 1; index >= 0; index--) {
    let piece = "";
    bytes += tokenBytes[index];
    while (bytes > 0 && characters.length) {
      bytes -= encoder.encode(characters.at(-1)).length;
      piece = characters.pop() + piece;
    }
    pieces.unshift([piece, origins.from_draft[index]]);
  }
  return [[characters.join(""), false], ...pieces];
}

// Returns the last chunk's counts and `facts` about the model, the `seconds` from the request to that chunk, and their
// `timing`. After each chunk, `onChunk` gets the `decodeSeconds` so far, and the latest progress of the `prefill`.
// It also gets `isPending`, which holds until the prefill or the text begins.
export async function stream(modelName, fields, pieces, signal, onChunk) {
  const body = JSON.stringify({ model: modelName, ...COMMON_FIELDS, ...fields });
  const started = performance.now();
  const stopwatch = new Stopwatch();
  const result = { seconds: 0, timing: stopwatch.timing, isCut: false };
  const add = (part, text, origins) => {
    for (const piece of piecesOf(text ?? "", origins)) addPiece(pieces, part, ...piece);
  };
  let prefill = null;
  let isPending = true;
  for await (const chunk of streamChunks("v1/chat/completions", body, signal)) {
    signal.throwIfAborted(); // a stopped turn must not grow by the chunks that had already arrived
    if (chunk.error) throw new Error(chunk.error.message);
    result.seconds = (performance.now() - started) / 1000;
    stopwatch.follow(chunk, result.seconds);
    prefill = chunk.prompt_progress ?? prefill;
    for (const { delta, dspark, finish_reason } of chunk.choices) {
      add("thought", delta.reasoning, delta.content ? null : dspark);
      add("text", delta.content, dspark);
      result.isCut ||= finish_reason === "length";
    }
    if (chunk.usage) Object.assign(result, { usage: chunk.usage, speculation: chunk.speculation });
    if (chunk.dspark_chat) result.facts = chunk.dspark_chat;
    if (prefill || chunk.choices.some(({ delta }) => delta.content || delta.reasoning)) isPending = false;
    onChunk({ decodeSeconds: result.timing.decodeSeconds, prefill, isPending });
  }
  signal.throwIfAborted();
  return result;
}
