// Requests to the server. Paths are relative, so that the page works behind a proxy's prefix.

import { $ } from "./dom.mjs";

// Returns the response, or throws an error that has the server's message and `code`.
export async function call(path, options = {}) {
  const key = $("key").value.trim();
  const headers = { "content-type": "application/json", ...(key && { authorization: `Bearer ${key}` }) };
  const response = await fetch(path, { ...options, headers }).catch(() => {
    throw new Error("The server does not answer.");
  });
  if (response.ok) return response;
  if (response.status === 401) {
    $("login").hidden = false;
    throw new Error(key ? "The server does not know this API key." : "The server asks for an API key.");
  }
  const body = await response.json().catch(() => ({}));
  const message = body.error?.message ?? `The server answered ${response.status}.`;
  throw Object.assign(new Error(message), { code: body.error?.code });
}

export const getJson = async (path, signal) => (await call(path, { signal })).json();

// A server of one model ignores the query.
export const forModel = (path, name) => `${path}?model=${encodeURIComponent(name)}`;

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
