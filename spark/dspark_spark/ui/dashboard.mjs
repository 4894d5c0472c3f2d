// The panels beside the chat: the alarms, pipeline stages, workers and latest rounds of the chosen model.

import { call, forModel } from "./api.mjs";
import { $, download, element, fill } from "./dom.mjs";

const TOOLTIPS = {
  accepted: "Its accepted draft tokens, of those that the model has verified of this drafter",
  speedup: "The estimated speed over no drafts, in its recent rounds. A ? marks few rounds",
  average: "The same for all rounds of its drafter",
  drafter: "Its drafter's folder, and the end of that drafter's name in the handshake",
  gain: "Its speedup over the local drafter",
  share: "The part of the model that it computes",
  decode: "The estimated speed of an answer on all machines, over that on the server alone",
  prefill: "The estimated speed of a long prompt on all machines, over that on the server alone",
  turn: "The same for a turn that reads 2,000 tokens and writes 300",
  layers: "The layers of the model that it computes",
  busy: "The share of the time of recent forward passes in which it computed",
  freed: "The memory that stopping the local drafter has freed",
};

function figureList(figures) {
  const cells = Object.entries(figures).filter(([, value]) => value).map(([title, value]) => {
    const cell = element("div", "", element("dt", "quiet", title), element("dd", "", value));
    return Object.assign(cell, { title: TOOLTIPS[title] ?? "" });
  });
  return element("dl", "", ...cells);
}

const stageRow = ({ host, layers, busy }) => element("div", "worker", host, figureList({ layers, busy }));

function workerRow({ name, state, is_down, is_drafting, figures, why }) {
  const standing = element("b", is_down ? "bad" : is_drafting || state === "computing" ? "good" : "", state);
  return element("div", "worker", name, standing, figureList(figures), element("p", "quiet", why));
}

const milliseconds = (microseconds) => `${(microseconds / 1000).toFixed(1)} ms`;
// Each span of a round is [stage, start, duration].
const totalMicroseconds = (round) => round.spans.reduce((sum, [, , duration]) => sum + duration, 0);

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
  return element("div", "round quiet", bar, milliseconds(totalMicroseconds(round)), drafts);
}

// `state` is the answer of `ui/state`, or null with the `reason` why there is none.
export function showDashboard(state, reason) {
  const { engine = {}, stages = [], workers = [], speedup = "", rounds = [] } = state ?? {};
  const longest = Math.max(...rounds.map(totalMicroseconds));
  const alarms = Object.entries(engine.alarms ?? {});
  fill("alarms", alarms.map(([name, reason]) => element("p", "", element("b", "bad", name), ` ${reason}`)));
  $("raised").hidden = !alarms.length;
  fill("stages", stages.map(stageRow));
  $("pipeline").hidden = !stages.length;
  Object.assign($("speedup"), { textContent: speedup, hidden: !speedup });
  fill("workers", state ? workers.map(workerRow) : [reason]);
  fill("rounds", rounds.map((round) => roundRow(round, longest)));
  $("trace").disabled = !state;
}

// A plain link could not carry the API key.
export async function saveTrace(modelName) {
  const response = await call(forModel("trace", modelName));
  download("dspark-trace.json", await response.blob());
}
