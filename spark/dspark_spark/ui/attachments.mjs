// Reads the images and text files of a message, within the server's limits.
// Images are data URLs, since the page loads none from elsewhere. Error messages are shown after the file's name.

import { getJson } from "./api.mjs";
import { joinPrompts, promptOf, promptText } from "./messages.mjs";
import { decodeTextFile } from "./text_files.mjs";

const IMAGE_TYPES = ["image/png", "image/jpeg", "image/webp", "image/gif", "image/avif", "image/bmp", "image/tiff"];
const MAX_SHRINK_FACTOR = 4; // from a file in UTF-16 with Windows line ends to its text in UTF-8
const LIMITS_DEADLINE_MS = 10_000;

let limits = null;

async function fetchLimits() {
  try {
    limits ??= await getJson("ui/limits", AbortSignal.timeout(LIMITS_DEADLINE_MS));
  } catch (error) {
    throw new Error(`cannot be checked against the server's limits. ${error.message.replace(/\.$/, "")}`);
  }
  return limits;
}

function tooLarge(maxBytes, what) {
  return new Error(`is too large: the server takes ${Number((maxBytes / 2 ** 20).toFixed(2))} MiB ${what}`);
}

const tooMuchText = (maxBytes) => tooLarge(maxBytes, "of text in a message, with all its files");

// Throws if the server would refuse the prompt's text for its size.
export async function checkTextSize(prompt) {
  const { max_text_bytes: maxBytes } = await fetchLimits();
  if (new TextEncoder().encode(JSON.stringify(promptText(prompt))).length > maxBytes) throw tooMuchText(maxBytes);
}

function readFile(file, readerMethod) {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result);
    reader.onerror = () => reject(new Error("cannot be read"));
    reader[readerMethod](file);
  });
}

// Returns a prompt that has only this file. Throws if the file is unusable, or too large together with `unsent`.
export async function readAttachment(file, unsent) {
  const { max_text_bytes: maxTextBytes, max_image_bytes: maxImageBytes } = await fetchLimits();
  if (IMAGE_TYPES.includes(file.type)) {
    if (file.size > maxImageBytes) throw tooLarge(maxImageBytes, "for an image");
    return promptOf({ images: [await readFile(file, "readAsDataURL")] });
  }
  // Text is recognised by its bytes and not its media type, since browsers take a `.ts` file for a video.
  if (file.size > MAX_SHRINK_FACTOR * maxTextBytes) throw tooMuchText(maxTextBytes);
  const text = decodeTextFile(new Uint8Array(await readFile(file, "readAsArrayBuffer")));
  const attachment = promptOf({ files: [{ name: file.name, text }] });
  await checkTextSize(joinPrompts(unsent, attachment));
  return attachment;
}
