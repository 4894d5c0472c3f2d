// The page: a chat through the public API, and the server's state once a second.
// Paths are relative, so that it works behind a proxy's prefix. Text reaches the document as text nodes only.

const POLL_MS = 1000;
const $ = (id) => document.getElementById(id);

let conversation = [];
let model = null;
let tokenLengths = null;
let running = null; // the AbortController of the answer under way

function element(tag, className, ...children) {
  const made = Object.assign(document.createElement(tag), { className });
  made.append(...children);
  return made;
}

async function call(path, options = {}) {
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
  throw new Error(body.error?.message ?? `The server answered ${response.status}.`);
}

// The chat.

async function* chunksOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let read = await reader.read(); !read.done; read = await reader.read()) {
    const lines = (rest + read.value).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      if (line === "data: [DONE]") return;
      if (line.startsWith("data: ")) yield JSON.parse(line.slice(6));
    }
  }
  throw new Error("The answer was cut off.");
}

// Cuts a chunk's text at its tokens, from the end: it may begin with bytes that the server had held back.
function coloured(text, origins) {
  const characters = [...text];
  const ids = origins?.token_ids ?? [];
  const encoder = new TextEncoder();
  const nodes = [];
  let bytes = 0;
  for (let index = ids.length - 1; index >= 0; index--) {
    let piece = "";
    bytes += tokenLengths[ids[index]];
    while (bytes > 0 && characters.length) {
      bytes -= encoder.encode(characters.at(-1)).length;
      piece = characters.pop() + piece;
    }
    if (piece) nodes.unshift(origins.from_draft[index] ? element("mark", "", piece) : piece);
  }
  return [characters.join(""), ...nodes];
}

function summary({ usage, speculation }, seconds) {
  const parts = [`${usage.completion_tokens} tokens in ${seconds.toFixed(1)} s`];
  if (!speculation?.drafted) return `${parts} · no drafts`;
  parts.push(`${speculation.accepted} of ${speculation.verified} drafts accepted`);
  parts.push(`${speculation.mean_tokens_per_step.toFixed(2)} tokens per step`);
  return parts.join(" · ");
}

// Follows the end of the chat, unless the reader has scrolled away from it.
function show(parent, ...nodes) {
  const box = $("messages");
  const follows = box.scrollHeight - box.scrollTop - box.clientHeight < 40;
  parent.append(...nodes);
  if (follows) box.scrollTop = box.scrollHeight;
}

async function stream(messages, answer, note, signal) {
  model ??= (await (await call("ui/state", { signal })).json()).model;
  tokenLengths ??= await (await call("ui/token-lengths", { signal })).json();
  const body = JSON.stringify({
    model,
    messages,
    temperature: $("temperature").valueAsNumber,
    max_tokens: $("length").valueAsNumber || undefined,
    stream: true,
    stream_options: { include_usage: true },
    dspark_token_origins: true,
  });
  const started = performance.now();
  for await (const chunk of chunksOf(await call("v1/chat/completions", { method: "POST", body, signal }))) {
    if (chunk.error) throw new Error(chunk.error.message);
    for (const choice of chunk.choices) show(answer, ...coloured(choice.delta.content ?? "", choice.dspark));
    if (chunk.usage) show(note, summary(chunk, (performance.now() - started) / 1000));
  }
}

function setRunning(controller) {
  running = controller;
  $("send").hidden = Boolean(running);
  $("stop").hidden = !running;
}

async function ask(content) {
  const history = conversation; // "New chat" may replace it meanwhile
  const question = { role: "user", content };
  const answer = element("p", "answer");
  const note = element("p", "note quiet");
  $("prompt").value = "";
  $("messages").append(element("p", "user", content), answer, note);
  $("messages").scrollTop = $("messages").scrollHeight;
  setRunning(new AbortController());
  try {
    await stream([...history, question], answer, note, running.signal);
  } catch (error) {
    show(note, running.signal.aborted ? "Stopped." : element("span", "bad", error.message));
  }
  if (answer.textContent) history.push(question, { role: "assistant", content: answer.textContent });
  else $("prompt").value ||= content;
  setRunning(null);
}

// The server's state.

function workerRow(worker) {
  const terms = worker.slots ? `${worker.leases} of ${worker.slots} slots, wire ${worker.wire_version}` : "";
  const state = element("b", worker.state === "up" ? "good" : "bad", worker.state);
  return element("div", "worker", worker.address, state, element("span", "quiet", worker.last_error ?? terms));
}

const milliseconds = (microseconds) => `${(microseconds / 1000).toFixed(1)} ms`;
const lengthOf = (round) => round.spans.reduce((sum, [, , duration]) => sum + duration, 0);

function roundRow(round, longest) {
  const bar = element("div", "bar");
  for (const [stage, , duration] of round.spans) {
    const span = bar.appendChild(element("i", stage));
    span.style.width = `${(100 * duration) / longest}%`;
    span.title = `${stage}: ${milliseconds(duration)}`;
  }
  const { accepted, verified } = round.counts;
  const drafts = element("span", "", verified ? `${accepted}/${verified}` : "–");
  drafts.title = Object.entries(round.counts).map((entry) => entry.join(" ")).join(", ");
  return element("div", "round quiet", bar, milliseconds(lengthOf(round)), drafts);
}

// Leaves a panel alone while it is unchanged, so that selections and tooltips last.
function fill(id, rows) {
  const panel = $(id).cloneNode();
  panel.append(...rows);
  if (!panel.isEqualNode($(id))) $(id).replaceWith(panel);
}

async function refresh() {
  try {
    const state = await (await call("ui/state", { signal: AbortSignal.timeout(10 * POLL_MS) })).json();
    const { engine, rounds } = state;
    if (model !== state.model) [model, tokenLengths] = [state.model, running && tokenLengths];
    const longest = Math.max(...rounds.map(lengthOf));
    const alarms = Object.entries(engine.alarms ?? {});
    fill("model", [`${model} · ${engine.dtype} on ${engine.device}`]);
    fill("alarms", alarms.map(([name, reason]) => element("p", "", element("b", "bad", name), ` ${reason}`)));
    fill("workers", (engine.workers ?? []).map(workerRow));
    fill("rounds", rounds.map((round) => roundRow(round, longest)));
    fill("trouble", []);
  } catch (error) {
    fill("trouble", [error.message]);
  }
}

// A plain link could not carry the API key.
async function saveTrace() {
  const href = URL.createObjectURL(await (await call("trace")).blob());
  Object.assign(element("a", ""), { href, download: "dspark-trace.json" }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

$("ask").onsubmit = (event) => {
  event.preventDefault();
  if (!running) ask($("prompt").value);
};
$("prompt").onkeydown = (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  $("ask").requestSubmit();
};
$("stop").onclick = () => running?.abort();
$("clear").onclick = () => {
  running?.abort();
  conversation = [];
  $("messages").replaceChildren();
};
$("trace").onclick = () => saveTrace().catch((error) => fill("trouble", [error.message]));

async function poll() {
  if (!document.hidden) await refresh();
  setTimeout(poll, POLL_MS);
}
poll();
