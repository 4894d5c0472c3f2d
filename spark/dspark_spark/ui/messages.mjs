// Turns what the user wrote and attached into a message of the API.
// A prompt has a `question`, and perhaps `images` (data URLs) and text `files` (each with `name` and `text`).

export const EMPTY_PROMPT = { question: "", images: [], files: [] };

export const promptOf = ({ question = "", images = [], files = [] }) => ({ question, images, files });
export const isBlank = ({ question, images, files }) => !question.trim() && !images.length && !files.length;
export const isSamePrompt = (first, second) => JSON.stringify(promptOf(first)) === JSON.stringify(promptOf(second));

function quoteFile({ name, text }) {
  let fence = "```";
  for (const [run] of text.matchAll(/`{3,}/g)) {
    if (run.length >= fence.length) fence = run + "`";
  }
  return `File: ${name}\n${fence}\n${text}\n${fence}`;
}

export const promptText = ({ question, files = [] }) => [...files.map(quoteFile), question].filter(Boolean).join("\n\n");

// Images and files come first, so that several questions about them share a cached prefix.
export function userMessage(prompt) {
  const text = promptText(prompt);
  if (!prompt.images?.length) return { role: "user", content: text };
  const images = prompt.images.map((url) => ({ type: "image_url", image_url: { url } }));
  return { role: "user", content: [...images, { type: "text", text }] };
}

// Returns one prompt that has all of both.
export function joinPrompts(first, second) {
  return {
    question: [first.question, second.question].filter(Boolean).join("\n\n"),
    images: [...first.images, ...second.images],
    files: [...first.files, ...second.files],
  };
}
