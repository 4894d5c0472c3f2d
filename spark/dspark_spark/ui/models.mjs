// The model that the chat talks to, and the menu on a server of several models.
// There, only sending a message loads a model: an open page must not evict the models of other users.

import { forModel, getJson } from "./api.mjs";
import { $, element, fill } from "./dom.mjs";
import { readPreference, writePreference } from "./preferences.mjs";

// Sends "choice" when the user picks a model in the menu, and "refresh" when the server has listed its models.
export const modelEvents = new EventTarget();
export let modelName = null;
export let takesImages = false;
let cards = []; // from /v1/models
let noteAskedFor = null; // a model's name

const hasSeveralModels = () => cards.every((card) => card.status);
const generatesText = (card) => !card.architecture?.output_modalities?.includes("embeddings");
const cardOf = (name) => cards.find((card) => card.id === name);
const statusOf = (name) => cardOf(name)?.status?.value ?? "loaded";

// A name that the server no longer has stays in the menu, so that no other model answers unnoticed.
export function chooseModel(name) {
  if (!name || !hasSeveralModels()) return;
  modelName = name;
  fill("model-note", []);
  showMenu();
}

// Leaves out the organisation where that is unambiguous, since a phone would have room for little else.
function shortNameOf(name) {
  const lastPartOf = (id) => id.split("/").at(-1);
  const isAmbiguous = cards.some(({ id }) => id !== name && lastPartOf(id) === lastPartOf(name));
  return isAmbiguous ? name : lastPartOf(name);
}

function labelOf(name) {
  const status = cardOf(name)?.status;
  if (!status) return `${name} (not on this server)`;
  const shortName = shortNameOf(name);
  if (status.value !== "unloaded") return `${shortName} (${status.value})`;
  return status.failed ? `${shortName} (failed to load)` : shortName;
}

function showMenu() {
  const menu = $("models");
  menu.hidden = !cards.length || !hasSeveralModels();
  if (menu.hidden) return;
  const names = [...new Set([modelName, ...cards.map((card) => card.id)])];
  names.sort((first, second) => shortNameOf(first).localeCompare(shortNameOf(second)));
  const options = names.map((name) => new Option(labelOf(name), name));
  // Any change would disturb a user who has the menu open.
  const isSame = options.length === menu.length && options.every((option, index) => option.isEqualNode(menu[index]));
  if (!isSame) menu.replaceChildren(...options);
  if (menu.value !== modelName) menu.value = modelName;
}

async function refreshCards(signal) {
  cards = (await getJson("v1/models", signal)).data.filter(generatesText);
  if (!modelName || !hasSeveralModels()) modelName = cards[0]?.id;
  showMenu();
  modelEvents.dispatchEvent(new Event("refresh"));
  if (!cards.length) throw new Error("The server has no chat model yet. Download one with `dspark pull MODEL`.");
}

function showNoteOnce(note) {
  if (!note || readPreference("has seen the model note")) return;
  fill("model-note", note.split("`").map((text, index) => (index % 2 ? element("code", "", text) : text)));
  writePreference("has seen the model note", true);
}

// Shows what an answer has said about the model `name`.
export function showModelFacts(name, facts) {
  if (name !== modelName) return;
  if (facts.is_base_model) fill("model-note", [`${name} has no chat template, so it continues your text.`]);
  else showNoteOnce(facts.note);
}

// Returns what the chosen model's card says. This loads nothing, so that a question loads its model only once.
export async function describeModel(signal) {
  fill("model-note", []);
  await refreshCards(signal);
  const isLoaded = statusOf(modelName) === "loaded";
  return { name: modelName, isLoaded, contextTokens: cardOf(modelName)?.max_model_len };
}

async function fetchState(signal) {
  if (!cardOf(modelName) || statusOf(modelName) !== "loaded") return null;
  try {
    return await getJson(forModel("ui/state", modelName), signal);
  } catch (error) {
    if (error.code === "model_not_loaded") return null;
    cards = []; // the server may come back with other models
    throw error;
  }
}

// Updates the header. Returns the chosen model's `ui/state`, or null if that model is not loaded.
export async function refreshModel(signal) {
  if (hasSeveralModels()) await refreshCards(signal);
  const state = await fetchState(signal);
  takesImages = Boolean(state?.takes_images);
  const placement = state ? `${state.engine.dtype} on ${state.engine.device}` : "";
  fill("model", [state && !hasSeveralModels() ? `${state.model} · ${placement}` : placement]);
  if (!hasSeveralModels() && noteAskedFor !== modelName) {
    noteAskedFor = modelName;
    const properties = await getJson(forModel("props", modelName), signal).catch(() => ({})); // a proxy may lack it
    showNoteOnce(properties.dspark_chat?.note);
  }
  return state;
}

$("models").onchange = () => {
  chooseModel($("models").value);
  modelEvents.dispatchEvent(new Event("choice"));
};
