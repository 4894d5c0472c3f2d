// Stores this tab's conversations in `sessionStorage`, which survives a reload and ends with the tab.
// Each conversation has one entry, so a write that fails leaves the earlier version intact. keeper.mjs defines an entry.
// An entry has the turns, the unsent prompt (`draft`), rewritten questions, and the running answer (`attempt`).
// Its `contents` are the attached images and files, which the prompts refer to by id.

import { randomId } from "./ids.mjs";
import { promptOf } from "./messages.mjs";
import { attachContents, detachContents, listContents } from "./stored_attachments.mjs";
import { upgradeTurn } from "./turns.mjs";

const MAX_CHARACTERS = 10 * 2 ** 20; // more than browsers keep for a tab
const SHOWN_KEY = `dspark shown chat ${location.pathname}`; // one proxy may have several servers behind it

const keyOf = (id) => `dspark chat ${id} ${location.pathname}`;

// Early releases kept one chat for a tab, under the id 1.
function upgradeSingleChat({ fields, model, savedAs, unsavedChanges = 1, turns }) {
  const [system, temperature, length, question, reasoning = ""] = fields;
  return {
    model: savedAs?.model ?? model,
    settings: { system, temperature, length, reasoning },
    turns: turns?.map(upgradeTurn) ?? (savedAs ? undefined : []),
    draft: promptOf({ question }),
    record: savedAs && { id: savedAs.id, revisions: savedAs.revisions, isStored: !unsavedChanges },
    hasUnsavedChanges: Boolean(turns && unsavedChanges),
  };
}

// Up to release 0.10.0, an `edit` and an `attempt` named their turn by its index, which `upgradeTurn` makes its id.
// A failed attempt stayed there, and its prompt was back in the draft unless it was to replace a turn.
function upgradeIndices({ turns, edit, attempt, ...entry }) {
  const { turn, index, replacedCount, isRunning, askedModel } = attempt ?? {};
  const upgradedTurn = { ...turn, id: randomId(), replacesId: replacedCount ? `${index}` : undefined };
  return {
    ...entry,
    turns: turns?.map(upgradeTurn),
    rewrites: edit ? { [edit.index]: edit.prompt } : {},
    editedId: edit && `${edit.index}`,
    attempt: isRunning || replacedCount ? { turn: upgradedTurn, askedModel } : null,
  };
}

// Returns the entry with each of its prompts changed. `change` takes and returns a list of them.
function changePrompts(entry, change) {
  const { turns, draft, rewrites, attempt } = entry;
  const changeOne = (prompt) => change([prompt])[0];
  return {
    ...entry,
    turns: turns && change(turns),
    draft: changeOne(draft),
    rewrites: Object.fromEntries(Object.entries(rewrites).map(([id, prompt]) => [id, changeOne(prompt)])),
    attempt: attempt && { ...attempt, turn: changeOne(attempt.turn) },
  };
}

// Returns what `access` returns, or null if the browser allows no storage, has no room, or has a damaged entry.
function orNull(access) {
  try {
    return access();
  } catch {
    return null;
  }
}

// Returns pairs of an id and its entry.
export function readEntries() {
  const keys = orNull(() => Object.keys(sessionStorage)) ?? [];
  const ids = keys.map((key) => key.split(" ")[2]).filter((id, index) => keyOf(id) === keys[index]);
  const readEntry = (id) => {
    const { contents, ...entry } = JSON.parse(sessionStorage.getItem(keyOf(id)));
    if (entry.fields) return [id, upgradeSingleChat(entry)];
    const upgraded = entry.rewrites ? entry : upgradeIndices(entry);
    return [id, changePrompts(upgraded, (prompts) => attachContents(prompts, new Map(Object.entries(contents))))];
  };
  return ids.map((id) => orNull(() => readEntry(id))).filter(Boolean);
}

// Returns whether the entry was stored. It has each attachment once, although a rewrite or an attempt repeats its turn's.
export function writeEntry(id, entry) {
  const { turns = [], draft, rewrites, attempt } = entry;
  const contents = [...listContents([...turns, draft, ...Object.values(rewrites), attempt?.turn ?? {}])];
  // Without this check, every pause in typing would serialise all of a chat's images, only for the write to fail.
  if (contents.reduce((sum, content) => sum + content.length, 0) > MAX_CHARACTERS) return false;
  const ids = new Map(contents.map((content, index) => [content, `${index}`]));
  const detached = changePrompts(entry, (prompts) => detachContents(prompts, ids));
  return orNull(() => sessionStorage.setItem(keyOf(id), JSON.stringify({ ...detached, contents }))) !== null;
}

export const removeEntry = (id) => orNull(() => sessionStorage.removeItem(keyOf(id)));
export const readShownId = () => orNull(() => sessionStorage.getItem(SHOWN_KEY));
export const writeShownId = (id) => orNull(() => sessionStorage.setItem(SHOWN_KEY, id));
