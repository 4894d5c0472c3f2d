// Fills elements with rendered formulas and highlighted code.
// Some inputs keep the libraries busy for minutes, so they run in a web worker that is ended at a deadline.
// An element shows its source until the result comes, and for good if none does.

import { following } from "./scrolling.mjs";

const JOB_DEADLINE_MS = 5000; // generous, since the model may be using every core
const LOAD_DEADLINE_MS = 60_000;
// Each result replaces the whole of a growing code block, which need not happen for every token.
const PAUSE_MS = 100;
const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
const WORKER_URL = new URL("./typeset_worker.mjs", import.meta.url).href;
const workerPolicy = globalThis.trustedTypes?.createPolicy("typeset-worker", { createScriptURL: () => WORKER_URL });

const latestJobs = new WeakMap();
const waitingElements = new Set();
const failedElements = new WeakSet();
let worker = null;
let isWorking = false;

// A job has the `source` as written, and either `latex` and `isDisplay`, or the `language` of code.
export function typeset(target, job) {
  const shownSource = latestJobs.get(target)?.source ?? "";
  if (job.source === shownSource) return;
  latestJobs.set(target, job);
  // A growing code block keeps the colours that it has, or it would flicker.
  if (job.source.startsWith(shownSource)) target.append(job.source.slice(shownSource.length));
  else target.replaceChildren(job.source);
  waitingElements.add(target);
  if (!isWorking) processQueue();
}

async function processQueue() {
  isWorking = true;
  while (waitingElements.size) {
    await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    // The end of a chat is on the screen, so it comes first.
    for (const target of [...waitingElements].reverse()) {
      waitingElements.delete(target);
      if (target.isConnected && !failedElements.has(target)) await render(target);
    }
  }
  isWorking = false;
}

async function render(target) {
  const job = latestJobs.get(target);
  const { nodes, error } = await runInWorker(job);
  const { source } = latestJobs.get(target); // it may have grown meanwhile
  if (error) {
    failedElements.add(target);
    target.title = `Shown as written. ${error}`;
  } else if (source.startsWith(job.source)) {
    following(() => target.replaceChildren(...nodes.map(build), source.slice(job.source.length)));
  }
}

async function runInWorker(job) {
  try {
    if (!worker) {
      worker = new Worker(workerPolicy?.createScriptURL("") ?? WORKER_URL, { type: "module" });
      await nextReply(LOAD_DEADLINE_MS);
    }
    worker.postMessage(job);
    return await nextReply(JOB_DEADLINE_MS);
  } catch (error) {
    worker?.terminate();
    worker = null;
    return { error: error.message };
  }
}

function nextReply(deadlineMs) {
  return new Promise((resolve, reject) => {
    worker.onmessage = ({ data }) => resolve(data);
    worker.onerror = () => reject(new Error("The libraries did not load."));
    setTimeout(() => reject(new Error("It took too long.")), deadlineMs);
  });
}

function build(node) {
  if (typeof node === "string") return node;
  const domNode = node.tag === "span" ? document.createElement("span") : document.createElementNS(SVG_NAMESPACE, node.tag);
  for (const [name, value] of Object.entries(node.attributes)) {
    // The content security policy forbids the attribute, but not the property.
    if (name === "style") domNode.style.cssText = value;
    else domNode.setAttribute(name, value);
  }
  domNode.append(...node.children.map(build));
  return domNode;
}
