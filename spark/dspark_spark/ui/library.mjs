// The dialog that lists the saved chats.

import { listChats, readChat } from "./chat_store.mjs";
import { $, action, element, fill } from "./dom.mjs";
import { eraseChat, resumeChat, setSaveAll } from "./saving.mjs";
import { downloadTranscript } from "./transcript.mjs";

const showError = (error) => fill("library-error", [error.message]);

async function showList() {
  $("saved-chats").replaceChildren(...(await listChats()).map(row));
}

// Returns an event handler that does `work`, and then updates the list, which other tabs may have changed too.
const handler = (work) => () => work().catch(showError).then(showList).catch(showError);

function row({ id, savedAtMs, title }) {
  const time = new Date(savedAtMs).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
  const resume = element("button", "resume", element("span", "", title), element("time", "quiet", time));
  resume.onclick = handler(async () => {
    await resumeChat(id);
    $("library").close();
  });
  const download = handler(async () => downloadTranscript(await readChat(id)));
  const erase = handler(async () => {
    if (confirm(`Delete "${title}" from this browser?`)) await eraseChat(id);
  });
  const actions = [action("download", "Download this chat", download), action("delete", "Delete this chat", erase)];
  return element("div", "saved-chat", resume, ...actions);
}

export async function openLibrary() {
  fill("library-error", []);
  await showList().catch(showError);
  $("library").showModal();
}

$("save-all").onchange = handler(() => setSaveAll($("save-all").checked));
