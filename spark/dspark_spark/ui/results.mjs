// The counts and times of an answer, as the line below it shows them.
//
// Drafts are speculated tokens. The server counts those of its drafter in `from_workers`, and those of prompt lookup in
// `from_copies`.

import { addTimings, timingOf, tokensPerSecond } from "./timing.mjs";

export const inSeconds = (seconds) => `${seconds.toFixed(seconds < 10 ? 2 : 1)} s`;
export const waitOf = ({ timing }) => (timing ? `waited ${inSeconds(timing.waitSeconds)}` : "wait included");

export function rateOf(result) {
  const rate = tokensPerSecond(result);
  return rate ? `${rate.toFixed(1)} tokens/s` : "";
}

export const usedOnlyLookup = (speculation) => speculation.from_workers?.verified === 0;

// A result that an earlier release has stored lacks the sources.
function describeDraftSources(speculation) {
  const { from_workers: workers, from_copies: lookup } = speculation;
  if (!workers) return "";
  if (usedOnlyLookup(speculation)) return ", all from prompt lookup";
  if (!lookup.verified) return ", all from workers";
  return ` (workers ${workers.accepted} of ${workers.verified}, prompt lookup ${lookup.accepted} of ${lookup.verified})`;
}

function describeCut({ isCut, facts }) {
  if (!isCut) return "";
  if (facts?.is_context_full) return `, cut because the context of ${facts.max_model_len} tokens is full`;
  return ", cut at the limit on tokens";
}

export function counts(result) {
  const { usage, speculation } = result;
  const time = tokensPerSecond(result) ? ` in ${inSeconds(timingOf(result).decodeSeconds)}` : "";
  const parts = [`${usage.completion_tokens} tokens${time}${describeCut(result)}`, waitOf(result)];
  if (speculation?.verified) {
    parts.push(`${speculation.accepted} of ${speculation.verified} drafts accepted${describeDraftSources(speculation)}`);
    parts.push(`acceptance length ${speculation.mean_tokens_per_step.toFixed(2)}`);
  } else parts.push("no drafts");
  return parts.join(" · ");
}

function addDraftCounts(first, second) {
  return { verified: first.verified + second.verified, accepted: first.accepted + second.accepted };
}

// Returns the result of an answer that took two requests.
export function joinResults(first, second) {
  const tokens = first.usage.completion_tokens + second.usage.completion_tokens;
  const joined = {
    usage: { completion_tokens: tokens },
    seconds: first.seconds + second.seconds,
    timing: addTimings(first.timing, second.timing),
    isCut: second.isCut,
    facts: second.facts,
  };
  if (!first.speculation || !second.speculation) return joined;
  const stepsOf = ({ usage, speculation }) => usage.completion_tokens / (speculation.mean_tokens_per_step || 1);
  joined.speculation = {
    ...addDraftCounts(first.speculation, second.speculation),
    from_workers: addDraftCounts(first.speculation.from_workers, second.speculation.from_workers),
    from_copies: addDraftCounts(first.speculation.from_copies, second.speculation.from_copies),
    mean_tokens_per_step: tokens / (stepsOf(first) + stepsOf(second)),
  };
  return joined;
}
