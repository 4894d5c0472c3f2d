// Requests to the server. Paths are relative, so that the page works behind a proxy's prefix.

const MAX_CONNECTIONS = 6; // a browser's limit for each server over HTTP/1.1, which all its tabs share

let apiKey = "";
let openStreams = 0;
let lastStreamReadMs = 0;

export const streamsHoldAllConnections = () => openStreams >= MAX_CONNECTIONS;

export function setApiKey(key) {
  apiKey = key.trim();
}

// A header takes only Latin-1, so any other character goes as its UTF-8 bytes, which the server accepts too.
const asHeaderValue = (text) => Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

function explainRefusal(key) {
  if (!key) return "The server asks for an API key.";
  const [oddCharacter] = key.match(/[^ -~]/u) ?? [];
  if (!oddCharacter) return "The server does not know this API key.";
  const codePoint = oddCharacter.codePointAt(0).toString(16).toUpperCase().padStart(4, "0");
  const name = /\p{C}|\p{Z}/u.test(oddCharacter) ? "an invisible character" : `the character ${oddCharacter}`;
  return `The server does not know this API key. It has ${name} (U+${codePoint}), which copying may have brought in.`;
}

// Returns the error for a request that has got no response. One that timed out may never have left the browser.
// That is so if this tab's streams hold all connections, and is likely if the server has gone on writing to one of them.
function explainSilence(cause, startedMs) {
  const wasHeldBack = cause.name === "TimeoutError" && (streamsHoldAllConnections() || lastStreamReadMs > startedMs);
  if (!wasHeldBack) return new Error("The server does not answer.");
  return Object.assign(new Error("Running answers hold all of the browser's connections."), { code: "no_free_connection" });
}

// Returns the response, or throws an error that has the server's message and `code`.
export async function call(path, options = {}) {
  const key = apiKey;
  const headers = { "content-type": "application/json", ...(key && { authorization: `Bearer ${asHeaderValue(key)}` }) };
  const startedMs = performance.now();
  const response = await fetch(path, { ...options, headers }).catch((cause) => {
    throw explainSilence(cause, startedMs);
  });
  if (response.ok) return response;
  if (response.status === 401) throw Object.assign(new Error(explainRefusal(key)), { code: "invalid_api_key" });
  const body = await response.json().catch(() => ({}));
  const { message = `The server answered ${response.status}.`, param, code } = body.error ?? {};
  // The path of a field within the request means nothing to someone who has not written the request.
  const isAboutPart = param?.startsWith("messages[") && message.startsWith(param);
  const shownMessage = isAboutPart ? `A part of this message${message.slice(param.length)}` : message;
  throw Object.assign(new Error(shownMessage), { code });
}

export const getJson = async (path, signal) => (await call(path, { signal })).json();

// Adds the model's name to a path. A server of one model ignores it.
export const forModel = (path, name) => `${path}?model=${encodeURIComponent(name)}`;

// Posts `body`, and yields the JSON chunks of the server-sent events. Throws if they end without `[DONE]`.
export async function* streamChunks(path, body, signal) {
  openStreams++;
  try {
    yield* chunksOf(await call(path, { method: "POST", body, signal }));
  } finally {
    openStreams--;
  }
}

async function* chunksOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  const next = () => reader.read().catch(() => ({ done: true }));
  for (let read = await next(); !read.done; read = await next()) {
    lastStreamReadMs = performance.now();
    const lines = (rest + read.value).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      if (line === "data: [DONE]") return;
      if (line.startsWith("data: ")) yield JSON.parse(line.slice(6));
    }
  }
  throw new Error("The answer was cut off.");
}
