// Shows which model answers the conversation on the screen: in the header's menu, and in the notes around the chat.
//
// A card is a model's entry in /v1/models. Advice is the server's note about its model, which each browser shows once.

import { forModel, getJson } from "./api.mjs";
import { $, element, fill } from "./dom.mjs";
import { answeringModel, cardOf, cards, hasSeveralModels } from "./models.mjs";
import { readPreference, writePreference } from "./preferences.mjs";
import { isAnswered } from "./turns.mjs";

let advice = null; // its `text`, and the `turns` of the conversation below which it is shown
let adviceAskedFor = null; // a model's name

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
  return status.failed ? `${shortName} (failed)` : shortName;
}

function showMenu(chosenName) {
  const menu = $("models");
  menu.hidden = !cards.length || !hasSeveralModels();
  if (menu.hidden) return;
  const names = [...new Set([chosenName, ...cards.map((card) => card.id)])];
  names.sort((first, second) => shortNameOf(first).localeCompare(shortNameOf(second)));
  const options = names.map((name) => new Option(labelOf(name), name));
  // Any change would disturb a user who has the menu open.
  const isSame = options.length === menu.length && options.every((option, index) => option.isEqualNode(menu[index]));
  if (!isSame) menu.replaceChildren(...options);
  if (menu.value !== chosenName) menu.value = chosenName;
}

function adviseOnce(text, turns) {
  if (!text || advice || readPreference("has seen the model note")) return;
  advice = { text, turns };
  writePreference("has seen the model note", true);
}

function noteOn(name, turns) {
  const latest = turns.findLast(isAnswered);
  const facts = latest?.model === name ? latest?.results.at(-1)?.facts : null;
  if (facts?.is_base_model) return [`${name} has no chat template, so it continues your text.`];
  adviseOnce(facts?.note, turns);
  if (advice?.turns !== turns) return [];
  return advice.text.split("`").map((text, index) => (index % 2 ? element("code", "", text) : text));
}

export function showModel({ model, turns }) {
  const name = answeringModel(model);
  showMenu(name);
  fill("model-note", noteOn(name, turns));
  const isOther = turns.some(isAnswered) && model && name && model !== name;
  fill("saved-model-note", isOther ? [`This chat was held with ${model}, and goes on with ${name}.`] : []);
}

// Shows where the model runs, from its `ui/state` or null.
export function showPlacement(state) {
  const placement = state ? `${state.engine.dtype} on ${state.engine.device}` : "";
  fill("model", [state && !hasSeveralModels() ? `${state.model} · ${placement}` : placement]);
}

// A server of one model can give its advice before the first answer.
export async function fetchAdvice(conversation, signal) {
  const name = answeringModel(conversation.model);
  if (hasSeveralModels() || adviceAskedFor === name) return;
  adviceAskedFor = name;
  const properties = await getJson(forModel("props", name), signal).catch(() => ({})); // a proxy may lack it
  adviseOnce(properties.dspark_chat?.note, conversation.turns);
}
