// Decodes a text file as editors, Windows and spreadsheets save it.

const BINARY_SIGNATURES = ["%PDF-", "PK\x03\x04", "\x1f\x8b"];
const NOT_TEXT = "is neither text nor a PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF image: save it as UTF-8 text first";
const GUESSED_ENCODING = "windows-1252";

const startsWith = (bytes, signature) => String.fromCharCode(...bytes.subarray(0, signature.length)) === signature;

function detectUtf16(bytes) {
  if (startsWith(bytes, "\xff\xfe")) return "utf-16le";
  if (startsWith(bytes, "\xfe\xff")) return "utf-16be";
  // Without a byte order mark, the high byte of each space and Latin letter is zero, while low bytes hardly ever are.
  const sample = bytes.subarray(0, 4096);
  const countZeros = (parity) => sample.filter((byte, index) => byte === 0 && index % 2 === parity).length;
  const hasHighBytesAt = (parity) => countZeros(parity) > Math.max(sample.length / 20, 10 * countZeros(1 - parity));
  if (hasHighBytesAt(1)) return "utf-16le";
  return hasHighBytesAt(0) ? "utf-16be" : null;
}

// UTF-8 may have a few invalid bytes, as in a log.
function isMostlyUtf8(bytes) {
  const nonAscii = new TextDecoder().decode(bytes).replace(/[\0-\x7f]+/g, "");
  return nonAscii.replaceAll("\ufffd", "").length >= nonAscii.length / 2;
}

// Returns the `text` with plain line ends, and perhaps a `warning`. That and any error continue the file's name.
export function decodeTextFile(bytes) {
  if (BINARY_SIGNATURES.some((signature) => startsWith(bytes, signature))) throw new Error(NOT_TEXT);
  const encoding = detectUtf16(bytes) ?? (isMostlyUtf8(bytes) ? "utf-8" : GUESSED_ENCODING);
  const decoded = new TextDecoder(encoding).decode(bytes).replaceAll("\ufeff", "");
  if (decoded.includes("\0")) throw new Error(NOT_TEXT);
  // The lookbehinds keep the time linear in a long run of line ends.
  const text = decoded.replace(/(?<!\r)\r+\n|\r/g, "\n").replace(/(?<!\n)\n+$/, "");
  if (!text.trim()) throw new Error("is empty");
  if (encoding === GUESSED_ENCODING) {
    return { text, warning: `is not Unicode, so it was read as ${encoding}: unless it is Western text, save it as UTF-8` };
  }
  return text.includes("\ufffd") ? { text, warning: "has invalid characters, which were replaced" } : { text };
}
