// Replaces turns so that it can be undone. Each function returns a new list of a conversation's turns.
//
// A version is a list of turns: one turn, and the later ones that build on it. The first turn of the shown version holds
// the `otherVersions`, the oldest first, and its own place among them as `versionIndex`. All first turns have one `id`.
// Messages at the end of the conversation that have no answer belong to no version, so they stay in view.
// One that holds other versions does belong, since their answers build on the turns before it.

import { isAnswered } from "./turns.mjs";

// Returns the shown version that begins with the turn `id`.
export function versionAt(turns, id) {
  const index = turns.findIndex((turn) => turn.id === id);
  const lastIndex = turns.findLastIndex((turn) => isAnswered(turn) || turn.otherVersions);
  return turns.slice(index, Math.max(index, lastIndex) + 1);
}

// Returns the turns with `newTurns` in place of the version at `id`, which is not kept.
export function spliceVersion(turns, id, newTurns) {
  const shown = versionAt(turns, id);
  return turns.toSpliced(turns.indexOf(shown[0]), shown.length, ...newTurns);
}

function splitVersions(turns, id) {
  const [{ otherVersions = [], versionIndex = 0, ...first }, ...later] = versionAt(turns, id);
  return { shown: [first, ...later], otherVersions, versionIndex };
}

// Makes `turn` the newest version at `id`. It changes `turn` itself, so that the view of that turn stays.
export function addVersion(turns, id, turn) {
  const { shown, otherVersions } = splitVersions(turns, id);
  Object.assign(turn, { id, otherVersions: [...otherVersions, shown], versionIndex: otherVersions.length + 1 });
  return spliceVersion(turns, id, [turn]);
}

// Makes `turn` the newest version at `id`, without showing it.
export function addHiddenVersion(turns, id, turn) {
  const { shown: [first, ...later], otherVersions, versionIndex } = splitVersions(turns, id);
  const holder = { ...first, otherVersions: [...otherVersions, [{ ...turn, id }]], versionIndex };
  return spliceVersion(turns, id, [holder, ...later]);
}

export function switchVersion(turns, id, wantedIndex) {
  const { shown, otherVersions, versionIndex } = splitVersions(turns, id);
  const versions = otherVersions.toSpliced(versionIndex, 0, shown);
  const [first, ...later] = versions[wantedIndex];
  const holder = { ...first, otherVersions: versions.toSpliced(wantedIndex, 1), versionIndex: wantedIndex };
  return spliceVersion(turns, id, [holder, ...later]);
}

// Returns the turns of every version, shown or not.
export const allTurns = (turns) => turns.flatMap((turn) => [turn, ...allTurns(turn.otherVersions?.flat() ?? [])]);
