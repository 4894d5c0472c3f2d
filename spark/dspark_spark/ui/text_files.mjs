// Decodes an attached text file: as UTF-16 if its byte order mark says so, and otherwise as UTF-8.

const NOT_TEXT = "is neither Unicode text nor a PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF image: save it as UTF-8 text first";
const ENCODING_BY_MARK = { "255,254": "utf-16le", "254,255": "utf-16be" };

function decodeStrictly(bytes) {
  const encoding = ENCODING_BY_MARK[bytes.subarray(0, 2).join()] ?? "utf-8";
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(bytes);
  } catch {
    throw new Error(NOT_TEXT);
  }
}

// Returns the text with Unix line ends. Error messages are shown after the file's name.
export function decodeTextFile(bytes) {
  const decoded = decodeStrictly(bytes).replaceAll("\ufeff", "");
  // A binary file or a PDF may happen to be valid UTF-8.
  if (decoded.includes("\0") || decoded.startsWith("%PDF-")) throw new Error(NOT_TEXT);
  // The lookbehinds keep the time linear in a long run of line ends.
  const text = decoded.replace(/(?<!\r)\r+\n|\r/g, "\n").replace(/(?<!\n)\n+$/, "");
  if (!text.trim()) throw new Error("is empty");
  return text;
}
