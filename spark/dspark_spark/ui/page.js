// The page: a chat through the public API, and the server's state once a second.
// Paths are relative, so that it works behind a proxy's prefix. Text reaches the document as text nodes only.

import { Answer, copyWith, element } from "./answer.mjs";
import { Attachments, thumbnail, userMessage } from "./attachments.mjs";

const POLL_MS = 1000;
// After a drawing, the next waits for this many times its duration, so that a long answer cannot freeze the page.
const DRAW_PAUSE_FACTOR = 10;
const $ = (id) => document.getElementById(id);

// Each has `question`, `answers` (two in a comparison), the `results` of those that ended, and perhaps `images` and
// `failure`.
// A repetition for "Was it faster?" has its own `messages`, and is no part of the conversation.
let turns = [];
let edited = null; // the turn that the next message replaces, with all after it
let model = null;
let tokenLengths = null;
let running = null; // the AbortController of the answer under way
// A message may consist of images alone.
const attachments = new Attachments($("attachments"), (urls) => ($("prompt").required = !urls.length));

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

const inSeconds = (seconds) => `${seconds.toFixed(seconds < 10 ? 2 : 1)} s`;
const rateOf = ({ usage, seconds }) => `${(usage.completion_tokens / seconds).toFixed(1)} tokens/s`;

const usedOnlyLookup = (speculation) => speculation.from_workers?.verified === 0;

// A chat that the browser has kept may be from an earlier release, which did not say.
function sources(speculation) {
  const { from_workers: workers, from_copies: lookup } = speculation;
  if (!workers) return "";
  if (usedOnlyLookup(speculation)) return ", all from prompt lookup";
  if (!lookup.verified) return ", all from workers";
  return ` (workers ${workers.accepted} of ${workers.verified}, prompt lookup ${lookup.accepted} of ${lookup.verified})`;
}

function counts({ usage, speculation, seconds, isCut }) {
  const parts = [`${usage.completion_tokens} tokens in ${inSeconds(seconds)}${isCut ? ", cut at the limit" : ""}`];
  if (speculation?.verified) {
    parts.push(`${speculation.accepted} of ${speculation.verified} drafts accepted${sources(speculation)}`);
    parts.push(`acceptance length ${speculation.mean_tokens_per_step.toFixed(2)}`);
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
async function stream(fields, answer, signal, onDraw) {
  model ??= (await (await call("ui/state", { signal })).json()).model;
  tokenLengths ??= await (await call("ui/token-lengths", { signal })).json();
  const streamed = { stream: true, stream_options: { include_usage: true }, dspark_token_origins: true };
  const body = JSON.stringify({ model, ...streamed, ...fields });
  const started = performance.now();
  const result = { seconds: 0, isCut: false };
  let [timer, due] = [null, 0];
  const draw = () => {
    clearTimeout(timer);
    const began = performance.now();
    following(() => answer.draw());
    onDraw?.(result.seconds);
    [timer, due] = [null, performance.now() + DRAW_PAUSE_FACTOR * (performance.now() - began)];
  };
  try {
    for await (const chunk of chunksOf(await call("v1/chat/completions", { method: "POST", body, signal }))) {
      if (chunk.error) throw new Error(chunk.error.message);
      result.seconds = (performance.now() - started) / 1000;
      for (const { delta, dspark, finish_reason } of chunk.choices) {
        const { reasoning, content } = delta;
        for (const piece of piecesOf(reasoning ?? "", content ? null : dspark)) answer.add("thought", ...piece);
        for (const piece of piecesOf(content ?? "", dspark)) answer.add("text", ...piece);
        result.isCut ||= finish_reason === "length";
      }
      if (chunk.usage) Object.assign(result, { usage: chunk.usage, speculation: chunk.speculation });
      timer ??= setTimeout(draw, due - performance.now());
    }
  } finally {
    draw();
  }
  return result;
}

const textOf = (turn) => turn.answers.at(-1).text || turn.answers[0].text;

function messagesFor(turn) {
  const system = $("system").value.trim() ? [{ role: "system", content: $("system").value }] : [];
  const earlier = turns.slice(0, turns.indexOf(turn)).filter((one) => !one.messages && textOf(one));
  const user = (one) => userMessage(one.question, one.images);
  const history = earlier.flatMap((one) => [user(one), { role: "assistant", content: textOf(one) }]);
  return turn.messages ?? [...system, ...history, user(turn)];
}

// Its label is drawn by the style sheet, so that it is no part of a selected text.
function action(name, title, onclick) {
  const button = Object.assign(element("button", name), { title, ariaLabel: title });
  button.onclick = () => onclick(button);
  return button;
}

function show(turn) {
  const question = element("div", "question", element("p", "user", turn.question));
  const edit = () => setEdited(edited === turn ? null : turn);
  if (!turn.messages) question.prepend(action("edit", "Edit this message, or cancel that", edit));
  turn.comparison = turn.answers.length > 1 ? new Comparison(turn.answers) : null;
  turn.node = element("div", "turn", question, (turn.comparison ?? turn.answers[0]).node, element("p", "note quiet"));
  if (turn.images?.length) turn.node.prepend(element("div", "images", ...turn.images.map(thumbnail)));
  turns.push(turn);
  $("messages").append(turn.node);
}

// Writes the note under a turn that has ended.
function conclude(turn) {
  const { question, images, answers, results, failure, comparison, messages } = turn;
  const [note, actions] = [element("span", failure ? "bad" : ""), element("span", "actions")];
  turn.node.lastChild.append(note, actions);
  comparison?.conclude(results);
  if (results.length < answers.length) note.append(failure ?? "Stopped.");
  else note.append(...(comparison ? [`With drafts: ${counts(results[1])}`] : summary(results[0])));
  if (textOf(turn)) actions.append(action("copy", "Copy the answer", (button) => copyWith(button, textOf(turn))));
  if (messages) return;
  const regenerate = () => ask({ question, images }, comparison, turn);
  actions.append(action("regenerate", "Replace this answer by a new one", regenerate));
  if (comparison || !results.length) return;
  const title = "Was it faster? Answer the same again, without drafts and then with them";
  actions.append(action("again", title, () => run({ question, messages: messagesFor(turn) }, true)));
}

// One turn runs at a time, and so does one answer of a comparison, so that neither takes the other's cores.
async function run(turn, twice) {
  setEdited(null);
  show(Object.assign(turn, { answers: Array.from({ length: twice ? 2 : 1 }, () => new Answer()), results: [] }));
  $("messages").scrollTop = $("messages").scrollHeight;
  setRunning(new AbortController());
  save();
  const { signal } = running;
  const fields = { messages: messagesFor(turn), ...settings() };
  const [seed, ...salts] = crypto.getRandomValues(new Uint32Array(3));
  try {
    for (const [index, answer] of turn.answers.entries()) {
      // One seed makes the texts equal. A salt for each keeps the second from finding its prompt in the cache.
      const own = twice && { seed, cache_salt: `${salts[index]}`, dspark_speculate: index > 0 };
      const progress = (seconds) => turn.comparison?.progress(index, seconds);
      turn.results.push(await stream({ ...fields, ...own }, answer, signal, progress));
      turn.comparison?.ended(index, turn.results[index]);
    }
  } catch (error) {
    if (!signal.aborted) turn.failure = error.message;
  }
  setRunning(null);
  following(() => conclude(turn));
  save();
}

function setRunning(controller) {
  running = controller;
  $("send").hidden = $("compare").hidden = Boolean(running);
  $("stop").hidden = !running;
  $("messages").ariaBusy = Boolean(running);
}

const unsent = () => ({ question: $("prompt").value, images: attachments.urls });

function setUnsent({ question, images = [] }) {
  $("prompt").value = question;
  attachments.urls = images;
}

// Nothing is forgotten until the new message is sent.
function setEdited(turn) {
  if (edited) setUnsent(edited.unsent);
  edited?.node.classList.remove("edited");
  edited = turn;
  if (!turn) return;
  turn.node.classList.add("edited");
  turn.unsent = unsent();
  setUnsent(turn);
  $("prompt").focus();
}

function forgetFrom(index) {
  setEdited(null);
  const forgotten = turns.splice(index);
  for (const turn of forgotten) turn.node.remove();
  return forgotten;
}

async function ask(message, twice, replaced) {
  const turn = { ...message };
  const forgotten = replaced ? forgetFrom(turns.indexOf(replaced)) : [];
  await run(turn, twice);
  if (textOf(turn) || !turns.includes(turn)) return;
  // No answer came, so nothing is lost: neither the question nor what it was to replace.
  if (!$("prompt").value && !attachments.urls.length) setUnsent(message);
  const answered = forgotten.filter(textOf);
  turns.splice(-1, 0, ...answered);
  following(() => turn.node.before(...answered.map((one) => one.node)));
}

// The chat is kept for this tab only, so the next person at the computer does not find it. The API key is never kept.

const STORED = `dspark chat 1 ${location.pathname}`; // one proxy may have several servers behind it
const KEPT_FIELDS = ["system", "temperature", "length", "prompt"];

function save() {
  const kept = turns.map(({ question, images, messages, answers, results, failure }) => {
    return { question, images, messages, results, failure, answers: answers.map((answer) => answer.pieces) };
  });
  try {
    sessionStorage.removeItem(STORED); // if there is no room for this chat, an older one must not come back
    sessionStorage.setItem(STORED, JSON.stringify({ turns: kept, fields: KEPT_FIELDS.map((id) => $(id).value) }));
    $("unkept").hidden = true;
  } catch {
    $("unkept").hidden = !turns.length;
  }
}

function restore() {
  try {
    const kept = JSON.parse(sessionStorage.getItem(STORED));
    kept?.fields.forEach((value, index) => ($(KEPT_FIELDS[index]).value = value));
    for (const turn of kept?.turns ?? []) {
      show(Object.assign(turn, { answers: turn.answers.map((pieces) => new Answer(pieces)) }));
      conclude(turn);
    }
  } catch {
    forgetFrom(0); // the browser allows no storage, or what it has is damaged
  }
  $("messages").scrollTop = $("messages").scrollHeight;
}

// The comparison.

const EVEN = 1.05; // times that differ by less than this factor count as equal

function verdictOn([first, second], [alone, drafted]) {
  if (first.text !== second.text || first.thought !== second.thought) {
    return [element("b", "bad", "The texts differ."), " In bf16 and on GPUs a near-tie can fall the other way."];
  }
  const same = element("span", "same", "✓ The text is the same");
  if (!drafted.speculation?.verified) return [element("b", "", "No drafts were used: the server's log says why"), same];
  const gain = alone.seconds / drafted.seconds;
  const what = usedOnlyLookup(drafted.speculation) ? "with prompt lookup alone" : "with drafts";
  if (gain > EVEN) return [element("b", "good", `${gain.toFixed(2)} times as fast ${what}`), same];
  return [element("b", "", gain < 1 / EVEN ? `Slower ${what} this time` : `About as fast ${what}`), same];
}

// The answers without and with drafts side by side, above their times.
class Comparison {
  #verdict = element("p", "verdict", "Answering twice…");

  constructor(answers) {
    this.answers = answers;
    this.runs = ["Without drafts", "With drafts"].map((title, index) => {
      const bar = element("i", index ? "drafter" : "");
      const [time, rate] = [element("b", "time"), element("span", "rate quiet")];
      const row = element("div", "run", title, element("div", "bar", bar), time, rate);
      const column = element("div", "", element("h3", "quiet", title), answers[index].node);
      return { seconds: 0, bar, time, rate, row, column };
    });
    const texts = element("div", "texts", ...this.runs.map((run) => run.column));
    const result = element("div", "result", this.#verdict, ...this.runs.map((run) => run.row));
    this.node = element("div", "comparison", texts, result);
  }

  progress(index, seconds) {
    this.runs[index].time.textContent = inSeconds((this.runs[index].seconds = seconds));
    this.answers[index].node.scrollTop = this.answers[index].node.scrollHeight;
    const longest = Math.max(...this.runs.map((run) => run.seconds));
    for (const run of this.runs) run.bar.style.width = `${(100 * run.seconds) / longest}%`;
  }

  ended(index, result) {
    this.progress(index, result.seconds);
    this.runs[index].rate.textContent = rateOf(result);
    this.answers[index].node.scrollTop = 0;
  }

  conclude(results) {
    results.forEach((result, index) => this.ended(index, result));
    this.#verdict.replaceChildren(...(results.length === 2 ? verdictOn(this.answers, results) : []));
  }
}

// The server's state.

const MEANINGS = {
  accepted: "Its accepted draft tokens, of those that the model has verified since the server started",
  gain: "Its speedup over the local drafter",
  share: "The part of the model that it computes",
  decode: "The measured speed of a decode pass on both machines, over that on the server alone",
  prefill: "The measured speed of a prefill on both machines, over that on the server alone",
  freed: "The memory that stopping the local drafter has freed",
};

function workerRow({ name, state, is_down, is_drafting, figures, why }) {
  const cells = Object.entries(figures).filter(([, value]) => value).map(([title, value]) => {
    const cell = element("div", "", element("dt", "quiet", title), element("dd", "", value));
    return Object.assign(cell, { title: MEANINGS[title] ?? "" });
  });
  const standing = element("b", is_down ? "bad" : is_drafting || state === "computing" ? "good" : "", state);
  return element("div", "worker", name, standing, element("dl", "", ...cells), element("p", "quiet", why));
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
    $("attach").hidden = !state.takes_images;
    const longest = Math.max(...rounds.map(lengthOf));
    const alarms = Object.entries(engine.alarms ?? {});
    fill("model", [`${model} · ${engine.dtype} on ${engine.device}`]);
    fill("alarms", alarms.map(([name, reason]) => element("p", "", element("b", "bad", name), ` ${reason}`)));
    $("raised").hidden = !alarms.length;
    fill("workers", state.workers.map(workerRow));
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
  if (running) return;
  const message = unsent();
  setUnsent({ question: "" });
  ask(message, event.submitter === $("compare"), edited);
};
$("prompt").onkeydown = (event) => {
  if (event.key === "Escape" && !event.isComposing) setEdited(null);
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  $("ask").requestSubmit();
};
for (const example of $("examples").children) {
  example.onclick = () => running || ask({ question: example.textContent.replace(/\s+/g, " ") }, false);
}
$("attach").onclick = () => $("files").click();
$("files").onchange = () => {
  attachments.add($("files").files);
  $("files").value = ""; // or the same file could not be chosen again
  $("prompt").focus();
};
// Pasting and dropping work with any server, since one that takes no images answers with the reason and the remedy.
document.onpaste = ({ clipboardData }) => {
  // Office programs copy an image of the text along with it, which must not get in the way of a text model.
  if ($("attach").hidden && clipboardData.getData("text/plain")) return;
  attachments.add(clipboardData.files);
};
document.ondragover = (event) => {
  if (event.dataTransfer.types.includes("Files")) event.preventDefault();
};
document.ondrop = (event) => {
  if (!event.dataTransfer.files.length) return;
  event.preventDefault(); // or the browser would leave the page to show the file
  attachments.add(event.dataTransfer.files);
};
$("stop").onclick = () => running?.abort();
$("clear").onclick = () => {
  running?.abort();
  forgetFrom(0);
  attachments.urls = [];
  save();
};
$("messages").onclick = ({ target }) => {
  if (target.matches("figcaption .copy")) copyWith(target, target.closest("figure").lastChild.textContent);
};
window.onbeforeunload = () => running?.abort(); // or the lost connection would be kept as the server's failure
// A phone may drop a hidden tab without a further event.
document.onvisibilitychange = window.onpagehide = save;
$("trace").onclick = () => saveTrace().catch((error) => fill("trouble", [error.message]));

async function poll() {
  if (!document.hidden) await refresh();
  setTimeout(poll, POLL_MS);
}
restore();
poll();
