// Takes the attachments out of a chat's turns for storing, and puts them back. A system prompt counts as one, since each
// turn repeats it. In a stored turn, an image or a system prompt is `{ id }` and a file is `{ name, id }`.
// Release 0.7.0 stored the contents there.

import { allTurns } from "./versions.mjs";

function mapAttachments(turns, mapString, mapFile) {
  return turns.map((turn) => ({
    ...turn,
    images: turn.images?.map(mapString),
    files: turn.files?.map(mapFile),
    settings: turn.settings?.system ? { ...turn.settings, system: mapString(turn.settings.system) } : turn.settings,
    otherVersions: turn.otherVersions?.map((version) => mapAttachments(version, mapString, mapFile)),
  }));
}

function contentsOf({ images = [], files = [], settings }) {
  return [...images, ...files.map((file) => file.text), ...(settings?.system ? [settings.system] : [])];
}

// Returns the set of the images' data URLs, the files' texts and the system prompts.
export const listContents = (turns) => new Set(allTurns(turns).flatMap(contentsOf));

// Returns the turns with ids in place of their attachments. `ids` is a map by content.
export function detachContents(turns, ids) {
  const detachString = (content) => ({ id: ids.get(content) });
  const detachFile = ({ name, text }) => ({ name, id: ids.get(text) });
  return mapAttachments(turns, detachString, detachFile);
}

// Returns stored turns of any release with their attachments. `contents` is a map by id.
export function attachContents(turns, contents) {
  const attachString = (stored) => (stored.id ? contents.get(stored.id) : stored);
  const attachFile = (file) => (file.id ? { name: file.name, text: contents.get(file.id) } : file);
  return mapAttachments(turns, attachString, attachFile);
}
