// Requests to the server. Paths are relative, so that the page works behind a proxy's prefix.

let apiKey = "";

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

// Returns the response, or throws an error that has the server's message and `code`.
export async function call(path, options = {}) {
  const key = apiKey;
  const headers = { "content-type": "application/json", ...(key && { authorization: `Bearer ${asHeaderValue(key)}` }) };
  const response = await fetch(path, { ...options, headers }).catch(() => {
    throw new Error("The server does not answer.");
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

// Yields the JSON chunks of a stream of server-sent events. Throws if it ends without `[DONE]`.
export async function* chunksOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  const next = () => reader.read().catch(() => ({ done: true }));
  for (let read = await next(); !read.done; read = await next()) {
    const lines = (rest + read.value).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      if (line === "data: [DONE]") return;
      if (line.startsWith("data: ")) yield JSON.parse(line.slice(6));
    }
  }
  throw new Error("The answer was cut off.");
}
