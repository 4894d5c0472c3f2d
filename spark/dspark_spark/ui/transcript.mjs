// Hands a chat to the user as a Markdown file.

import { download } from "./dom.mjs";
import { promptText } from "./messages.mjs";
import { closeOpenBlock } from "./open_blocks.mjs";
import { answerText, explainMissingAnswer } from "./turns.mjs";

export function downloadTranscript({ title, settings, turns }) {
  const blocks = settings.system ? ["## System", settings.system] : [];
  for (const turn of turns.filter((candidate) => !candidate.isRepetition && !candidate.replacesId)) {
    const images = (turn.images ?? []).map((url) => `![An attached image](${url})`);
    blocks.push("## User", ...images, promptText(turn));
    blocks.push(`## ${turn.model ?? "Assistant"}`, answerText(turn));
    const reason = explainMissingAnswer(turn);
    if (reason) blocks.push(`*[${reason}]*`);
  }
  const name = title.replace(/[^\p{L}\p{M}\p{N}]+/gu, " ").trim() || "chat";
  download(`${name}.md`, new Blob([blocks.filter(Boolean).map(closeOpenBlock).join("\n\n"), "\n"], { type: "text/markdown" }));
}
