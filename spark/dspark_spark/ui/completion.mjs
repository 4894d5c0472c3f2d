// Streams one chat completion into an `Answer`.

import { call, chunksOf } from "./api.mjs";
import { following } from "./dom.mjs";
import { PrefillBar } from "./prefill.mjs";
import { Stopwatch } from "./timing.mjs";

// After a drawing, the next waits for this many times its duration, so that a long answer cannot freeze the page.
const DRAW_PAUSE_FACTOR = 10;
const COMMON_FIELDS = {
  stream: true,
  stream_options: { include_usage: true },
  return_progress: true,
  dspark_token_origins: true,
  dspark_chat: true,
};

// Cuts a chunk's text at its tokens, from the end: it may begin with bytes that the server had held back.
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
// `timing`. `onDraw` gets the seconds of decoding so far.
export async function stream(modelName, fields, answer, signal, onDraw) {
  const body = JSON.stringify({ model: modelName, ...COMMON_FIELDS, ...fields });
  const started = performance.now();
  const stopwatch = new Stopwatch();
  const result = { seconds: 0, timing: stopwatch.timing, isCut: false };
  const add = (part, text, origins) => {
    for (const piece of piecesOf(text ?? "", origins)) answer.add(part, ...piece);
  };
  let timer = null;
  let nextDrawMs = 0;
  const draw = () => {
    clearTimeout(timer);
    const began = performance.now();
    following(() => answer.draw());
    onDraw(result.timing.decodeSeconds);
    timer = null;
    nextDrawMs = performance.now() + DRAW_PAUSE_FACTOR * (performance.now() - began);
  };
  const response = await call("v1/chat/completions", { method: "POST", body, signal });
  const prefillBar = new PrefillBar(answer.node);
  try {
    for await (const chunk of chunksOf(response)) {
      if (chunk.error) throw new Error(chunk.error.message);
      result.seconds = (performance.now() - started) / 1000;
      stopwatch.follow(chunk, result.seconds);
      if (chunk.prompt_progress) prefillBar.update(chunk.prompt_progress);
      for (const { delta, dspark, finish_reason } of chunk.choices) {
        // The stream may have moved to a replica of a release that reports no progress.
        if (delta.content || delta.reasoning) prefillBar.remove();
        add("thought", delta.reasoning, delta.content ? null : dspark);
        add("text", delta.content, dspark);
        result.isCut ||= finish_reason === "length";
      }
      if (chunk.usage) Object.assign(result, { usage: chunk.usage, speculation: chunk.speculation });
      if (chunk.dspark_chat) result.facts = chunk.dspark_chat;
      timer ??= setTimeout(draw, nextDrawMs - performance.now());
    }
  } finally {
    prefillBar.remove();
    draw();
  }
  return result;
}
