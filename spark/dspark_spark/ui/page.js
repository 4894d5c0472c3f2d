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
function piecesOf(text, origins) {
  const characters = [...text];
  const ids = origins?.token_ids ?? [];
  const encoder = new TextEncoder();
  const pieces = [];
  let bytes = 0;
  for (let index = ids.length - 1; index >= 0; index--) {
    let piece = "";
    bytes += tokenLengths[ids[index]];
    while (bytes > 0 && characters.length) {
      bytes -= encoder.encode(characters.at(-1)).length;
      piece = characters.pop() + piece;
    }
    pieces.unshift([piece, origins.from_draft[index]]);
  }
  return [[characters.join(""), false], ...pieces];
}

// An answer as it grows: fenced and inline code as code, bold as bold. Only its last line is ever drawn again.
class Answer {
  node = element("div", "answer");
  text = "";
  thought = null; // an Answer of its own, above the text
  #block = this.node; // where lines go: the answer, or the code block that is open
  #fence = "";
  #line = "";
  #drafted = []; // for each code unit of the line
  #shown = null;

  add(text, drafted) {
    this.text += text;
    text.split("\n").forEach((part, index) => {
      if (index) this.#endLine();
      this.#line += part;
      this.#drafted.push(...Array(part.length).fill(drafted));
    });
  }

  think(text, drafted) {
    if (!this.thought) {
      this.thought = new Answer();
      this.thought.node.className = "thought";
      this.node.prepend(this.thought.node);
    }
    this.thought.add(text, drafted);
  }

  draw() {
    this.thought?.draw();
    this.#shown?.remove();
    const isFence = this.#isFence() || /^\s*`+$/.test(this.#line);
    const parts = isFence ? [] : this.#fence ? this.#marked(0, this.#line.length) : this.#inline();
    this.#shown = parts.length ? this.#block.appendChild(element("div", "", ...parts)) : null;
  }

  #isFence() {
    const [, fence, rest] = this.#line.match(/^\s*(`{3,})([^`]*)$/) ?? [];
    return fence && (!this.#fence || (fence.length >= this.#fence.length && !rest.trim())) ? fence : "";
  }

  #endLine() {
    const fence = this.#isFence();
    this.#shown?.remove();
    if (fence) {
      this.#block = this.#fence ? this.node : this.node.appendChild(element("pre", ""));
      this.#fence = this.#fence ? "" : fence;
    } else {
      const parts = this.#fence ? this.#marked(0, this.#line.length) : this.#inline();
      this.#block.append(element("div", parts.length ? "" : "blank", ...(parts.length ? parts : [element("br", "")])));
    }
    [this.#line, this.#drafted, this.#shown] = ["", [], null];
  }

  #inline() {
    const nodes = [];
    let done = 0;
    for (const { 0: found, 1: code, index } of this.#line.matchAll(/(`[^`]+`)|(?<!\w)\*\*[^\s*][^*]*\*\*/g)) {
      const edge = code ? 1 : 2;
      const inner = this.#marked(index + edge, index + found.length - edge);
      nodes.push(...this.#marked(done, index), element(code ? "code" : "b", "", ...inner));
      done = index + found.length;
    }
    return [...nodes, ...this.#marked(done, this.#line.length)];
  }

  #marked(start, end) {
    const nodes = [];
    for (let next = start; start < end; start = next) {
      while (next < end && this.#drafted[next] === this.#drafted[start]) next++;
      const text = this.#line.slice(start, next);
      nodes.push(this.#drafted[start] ? element("mark", "", text) : text);
    }
    return nodes;
  }
}

const inSeconds = (seconds) => `${seconds.toFixed(seconds < 10 ? 2 : 1)} s`;
const rateOf = ({ usage, seconds }) => `${(usage.completion_tokens / seconds).toFixed(1)} tokens/s`;

function counts({ usage, speculation, seconds, isCut }) {
  const parts = [`${usage.completion_tokens} tokens in ${inSeconds(seconds)}${isCut ? ", cut at the limit" : ""}`];
  if (speculation?.verified) {
    parts.push(`${speculation.accepted} of ${speculation.verified} drafts accepted`);
    parts.push(`${speculation.mean_tokens_per_step.toFixed(2)} tokens per step`);
  } else parts.push("no drafts");
  return parts.join(" · ");
}

const summary = (result) => [element("b", "", rateOf(result)), ` · ${counts(result)}`];

// Follows the end of the chat, unless the reader has scrolled away from it.
function following(change) {
  const box = $("messages");
  const follows = box.scrollHeight - box.scrollTop - box.clientHeight < 40;
  change();
  if (follows) box.scrollTop = box.scrollHeight;
}

// Fields that are left empty are the server's to choose.
function settings() {
  const number = (id) => ($(id).value === "" ? undefined : $(id).valueAsNumber);
  return { temperature: number("temperature"), max_tokens: number("length") };
}

// Returns the last chunk's counts, and the seconds from the request to it.
async function stream(fields, answer, signal, onChunk = () => {}) {
  model ??= (await (await call("ui/state", { signal })).json()).model;
  tokenLengths ??= await (await call("ui/token-lengths", { signal })).json();
  const streamed = { stream: true, stream_options: { include_usage: true }, dspark_token_origins: true };
  const body = JSON.stringify({ model, ...streamed, ...fields });
  const started = performance.now();
  const result = { answer, seconds: 0, isCut: false };
  for await (const chunk of chunksOf(await call("v1/chat/completions", { method: "POST", body, signal }))) {
    if (chunk.error) throw new Error(chunk.error.message);
    result.seconds = (performance.now() - started) / 1000;
    for (const choice of chunk.choices) {
      const { reasoning, content } = choice.delta;
      if (reasoning) for (const piece of piecesOf(reasoning, content ? null : choice.dspark)) answer.think(...piece);
      for (const piece of piecesOf(content ?? "", choice.dspark)) answer.add(...piece);
      result.isCut ||= choice.finish_reason === "length";
    }
    if (chunk.usage) Object.assign(result, { usage: chunk.usage, speculation: chunk.speculation });
    following(() => answer.draw());
    onChunk(result);
  }
  return result;
}

// Adds the nodes and a note to the chat, and runs one job at a time, which writes the note unless it fails.
async function turn(nodes, job) {
  const note = element("p", "note quiet");
  $("messages").append(...nodes, note);
  $("messages").scrollTop = $("messages").scrollHeight;
  setRunning(new AbortController());
  const { signal } = running;
  const failed = (error) => [signal.aborted ? "Stopped." : element("span", "bad", error.message)];
  const said = await job(signal).catch(failed);
  following(() => note.append(...said));
  setRunning(null);
}

function setRunning(controller) {
  running = controller;
  $("send").hidden = $("compare").hidden = Boolean(running);
  $("stop").hidden = !running;
  for (const button of document.querySelectorAll(".again")) button.disabled = Boolean(running);
}

async function answerOnce(messages) {
  const answer = new Answer();
  const again = element("button", "again", "Was it faster?");
  again.title = "Answer the same again, without drafts and then with them";
  again.onclick = () => compare(messages, element("p", "user", messages.at(-1).content));
  const job = async (signal) => [...summary(await stream({ messages, ...settings() }, answer, signal)), again];
  await turn([answer.node], job);
  return answer.text;
}

async function ask(content, twice) {
  const history = conversation; // "New chat" may replace it meanwhile
  const question = { role: "user", content };
  $("prompt").value = "";
  $("messages").append(element("p", "user", content));
  const text = await (twice ? compare : answerOnce)([...history, question]);
  if (text) history.push(question, { role: "assistant", content: text });
  else $("prompt").value ||= content;
}

// The comparison.

const EVEN = 1.05; // times that differ by less than this factor count as equal

function verdictOn(alone, drafted) {
  if (alone.answer.text !== drafted.answer.text || alone.answer.thought?.text !== drafted.answer.thought?.text) {
    return [element("b", "bad", "The texts differ."), " In bf16 and on GPUs a near-tie can fall the other way."];
  }
  const same = element("span", "same", "✓ The text is the same");
  if (!drafted.speculation?.verified) return [element("b", "", "No drafts were used: the server's log says why"), same];
  const gain = alone.seconds / drafted.seconds;
  if (gain > EVEN) return [element("b", "good", `${gain.toFixed(2)} times as fast with drafts`), same];
  return [element("b", "", gain < 1 / EVEN ? "Slower with drafts this time" : "About as fast with drafts"), same];
}

function runView(title, speculate) {
  const run = { speculate, seconds: 0, answer: new Answer(), bar: element("i", speculate ? "drafter" : "") };
  [run.time, run.rate] = [element("b", "time"), element("span", "rate quiet")];
  run.row = element("div", "run", title, element("div", "bar", run.bar), run.time, run.rate);
  run.column = element("div", "", element("h3", "quiet", title), run.answer.node);
  return run;
}

// One after the other, so that neither takes the other's cores. Returns the text.
async function compare(messages, ...before) {
  const runs = [runView("Without drafts", false), runView("With drafts", true)];
  const verdict = element("p", "verdict", "Answering twice…");
  const texts = element("div", "texts", ...runs.map((run) => run.column));
  const card = element("div", "comparison", texts, element("div", "result", verdict, ...runs.map((run) => run.row)));
  const [seed, ...salts] = crypto.getRandomValues(new Uint32Array(3));
  const shared = { messages, ...settings(), seed };
  const progress = (run) => (result) => {
    run.time.textContent = inSeconds((run.seconds = result.seconds));
    run.answer.node.scrollTop = run.answer.node.scrollHeight;
    const longest = Math.max(...runs.map((one) => one.seconds));
    for (const one of runs) one.bar.style.width = `${(100 * one.seconds) / longest}%`;
  };
  await turn([...before, card], async (signal) => {
    const results = [];
    try {
      for (const run of runs) {
        // One seed makes the texts equal. A salt for each keeps the second from finding its prompt in the cache.
        const fields = { ...shared, cache_salt: `${salts.pop()}`, dspark_speculate: run.speculate };
        results.push(await stream(fields, run.answer, signal, progress(run)));
        run.rate.textContent = rateOf(results.at(-1));
        run.answer.node.scrollTop = 0;
      }
    } finally {
      following(() => verdict.replaceChildren(...(results.length === 2 ? verdictOn(...results) : [])));
    }
    return [`With drafts: ${counts(results[1])}`];
  });
  return runs[1].answer.text || runs[0].answer.text;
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
    $("raised").hidden = !alarms.length;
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
  if (!running) ask($("prompt").value, event.submitter === $("compare"));
};
$("prompt").onkeydown = (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  $("ask").requestSubmit();
};
for (const example of $("examples").children) {
  example.onclick = () => running || ask(example.textContent.replace(/\s+/g, " "), false);
}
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
