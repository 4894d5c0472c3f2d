// Tracks the server's models. A card is a model's entry in /v1/models, and has a `status` only on a server of several.
// There, only sending a message loads a model, since an open page must not evict the models of other users.

import { forModel, getJson } from "./api.mjs";

export let cards = []; // from /v1/models
export let takesImages = false; // of the model whose state was fetched last
export let engineLoad = null; // that model's counts of `running` and `waiting` requests
let defaultName = null;

export const hasSeveralModels = () => cards.every((card) => card.status);
export const cardOf = (name) => cards.find((card) => card.id === name);
const generatesText = (card) => !card.architecture?.output_modalities?.includes("embeddings");
const isLoaded = (name) => (cardOf(name)?.status?.value ?? "loaded") === "loaded";

// Returns the model that answers a conversation which asks for `name`. A server of one model answers with that one.
// A server of several is asked even for a model that it no longer has, so that no other model answers unnoticed.
export function answeringModel(name) {
  return name && (hasSeveralModels() || cardOf(name)) ? name : defaultName;
}

async function refreshCards(signal) {
  cards = (await getJson("v1/models", signal)).data.filter(generatesText);
  if (!cardOf(defaultName)) defaultName = cards[0]?.id;
  if (!cards.length) throw new Error("The server has no chat model yet. Download one with `dspark pull MODEL`.");
}

// Returns what the answering model's card says. This loads nothing, so that a question loads its model only once.
export async function describeModel(askedName, signal) {
  await refreshCards(signal);
  const name = answeringModel(askedName);
  return { name, isLoaded: isLoaded(name), contextTokens: cardOf(name)?.max_model_len };
}

// Returns the answering model's `ui/state`, or null if that model is not loaded.
export async function fetchState(askedName, signal) {
  let state = null;
  try {
    if (hasSeveralModels()) await refreshCards(signal);
    const name = answeringModel(askedName);
    if (cardOf(name) && isLoaded(name)) state = await getJson(forModel("ui/state", name), signal);
  } catch (error) {
    if (error.code === "no_free_connection") throw error;
    if (error.code !== "model_not_loaded") {
      cards = []; // the server may come back with other models
      throw error;
    }
  }
  takesImages = Boolean(state?.takes_images);
  engineLoad = state?.engine?.load ?? null;
  return state;
}

// Returns why `fetchState` has found no state.
export function explainMissingState(askedName) {
  const card = cardOf(answeringModel(askedName));
  if (!card) return "The model is not on this server.";
  return card.status?.error ? `The model has failed: ${card.status.error}` : "The model is not loaded.";
}
