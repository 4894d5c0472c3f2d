// Divides the time of an answer into the wait for its first token and the decoding of the others.
// The terminal has the same rules in dspark/app/chat/timing.py, which gives their reasons.

function countTokens({ delta, dspark }) {
  return dspark?.from_draft?.length || (delta.content || delta.reasoning ? 1 : 0);
}

// Follows one stream. Its `timing` has `waitSeconds`, `decodeSeconds` and, once the usage has come, `decodedTokens`.
export class Stopwatch {
  timing = { waitSeconds: 0, decodeSeconds: 0, decodedTokens: 0 };
  #firstChunkTokens = 0;

  // Updates the timing with a chunk that has arrived `seconds` after the request.
  follow(chunk, seconds) {
    const { timing } = this;
    const tokens = chunk.choices.reduce((sum, choice) => sum + countTokens(choice), 0);
    if (!this.#firstChunkTokens) {
      timing.waitSeconds = seconds;
      this.#firstChunkTokens = tokens;
    } else if (tokens) timing.decodeSeconds = seconds - timing.waitSeconds;
    if (!chunk.usage || !this.#firstChunkTokens) return;
    // The longer time counts: ours falls short behind a buffering proxy, and the server's after a failover.
    const lastTokenSeconds = timing.waitSeconds + timing.decodeSeconds;
    timing.decodeSeconds = Math.max(timing.decodeSeconds, (chunk.timings?.predicted_ms ?? 0) / 1000);
    timing.waitSeconds = Math.max(0, lastTokenSeconds - timing.decodeSeconds);
    timing.decodedTokens = chunk.usage.completion_tokens - this.#firstChunkTokens;
  }
}

// Returns a result's timing. One that release 0.8.0 or earlier has stored has only the whole time, and no `waitSeconds`.
export function timingOf({ timing, usage, seconds }) {
  return timing ?? { decodeSeconds: seconds, decodedTokens: usage.completion_tokens };
}

// Returns the decoding rate, or null if all tokens came at once.
export function tokensPerSecond(result) {
  const { decodedTokens, decodeSeconds } = timingOf(result);
  return decodedTokens > 0 && decodeSeconds > 0 ? decodedTokens / decodeSeconds : null;
}

export function addTimings(first, second) {
  return {
    waitSeconds: first.waitSeconds + second.waitSeconds,
    decodeSeconds: first.decodeSeconds + second.decodeSeconds,
    decodedTokens: first.decodedTokens + second.decodedTokens,
  };
}
