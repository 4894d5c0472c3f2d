"""A conversation's state, alone in Node: neither its turns nor the user's text get lost."""

import pytest

from tests.e2e.page.node import run_script

SCRIPT = """
import { Conversation } from "./conversation.mjs";
import { answerText } from "./turns.mjs";
const turnOf = (question, text) => ({ id: question, question, answers: [[["text", text, false]]], results: [{}] });
const generate = ({ attempt }) => {
  if (cases.text) attempt.turn.answers[0].push(["text", cases.text, false]);
  return new Promise(() => {});
};
const chat = new Conversation(generate, { turns: [turnOf("a", "A"), turnOf("b", "B")] });
if (cases.isEdit) chat.beginEdit(chat.turns[0]);
chat.changeUnsent(chat.editedId, { question: "sent" });
if (cases.isEdit) chat.sendEdit();
else chat.send();
chat.changeUnsent(null, { question: "typed" });
const reloaded = new Conversation(generate, JSON.parse(JSON.stringify({ ...chat.content, ...chat.unsentState })));
if (cases.isChangedElsewhere) reloaded.replaceContent({ turns: [turnOf("c", "C")] });
reloaded.stop();
const turns = reloaded.turns.map((turn) => `${turn.question}:${answerText(turn)}`);
console.log(JSON.stringify([turns, reloaded.draft.question]));
"""


@pytest.mark.parametrize(
    ("case", "turns", "draft"),
    [
        ({}, ["a:A", "b:B", "sent:"], "typed"),
        ({"text": "fragment"}, ["a:A", "b:B", "sent:fragment"], "typed"),
        ({"text": "fragment", "isEdit": True}, ["a:A", "b:B", "sent:fragment"], "typed"),
        ({"text": "fragment", "isEdit": True, "isChangedElsewhere": True}, ["c:C"], "sent\n\ntyped"),
    ],
)
def test_a_reload_loses_neither_the_sent_question_nor_the_next_draft(case, turns, draft):
    assert run_script(SCRIPT, case) == [turns, draft]


# `cases` is a script for a chat of one turn. `send` and `edit` take the answer, and fail without one.
VERSIONS = """
import { Conversation } from "./conversation.mjs";
import { answerText } from "./turns.mjs";
let nextAnswer;
async function generate({ attempt: { turn } }) {
  if (!nextAnswer) throw new Error();
  turn.answers[0].push(["text", nextAnswer, false]);
  turn.results.push({});
}
const chat = new Conversation(generate);
const send = (question, answer) => ((nextAnswer = answer), chat.changeUnsent(null, { question }), chat.send());
function edit(index, question, answer) {
  nextAnswer = answer;
  chat.beginEdit(chat.turns[index]);
  chat.changeUnsent(chat.editedId, { question });
  return chat.sendEdit();
}
const undo = (index) => chat.switchVersion(chat.turns[index], chat.turns[index].versionIndex - 1);
const redo = (index) => chat.switchVersion(chat.turns[index], chat.turns[index].versionIndex + 1);
await send("a", "A");
await eval(`(async () => { ${cases} })()`);
console.log(JSON.stringify(chat.turns.map((turn) => `${turn.question}:${answerText(turn)}`)));
"""
UNDONE_EDIT_OF_A_FAILED_MESSAGE = "await send('b'); await edit(1, 'c', 'C'); undo(1);"


@pytest.mark.parametrize(
    ("steps", "turns"),
    [
        ("await edit(0, 'b'); await send('c', 'C'); redo(0);", ["b:"]),
        ("await edit(0, 'b'); await send('c', 'C'); redo(0); undo(0);", ["a:A", "c:C"]),
        ("await edit(0, 'b', 'B'); await edit(0, 'c'); undo(0); redo(0); redo(0);", ["c:"]),
        ("await send('b'); await edit(1, 'c'); await chat.answer(chat.turns[1]); redo(1);", ["a:A", "c:"]),
    ],
)
def test_a_failed_edit_stays_in_the_chat_when_the_user_goes_on(steps, turns):
    assert run_script(VERSIONS, steps) == turns


def test_an_undone_answer_stays_with_the_turns_that_it_was_written_for():
    steps = UNDONE_EDIT_OF_A_FAILED_MESSAGE + "await edit(0, 'd', 'D');"
    assert run_script(VERSIONS, steps) == ["d:D"]
    assert run_script(VERSIONS, steps + "undo(0); redo(1);") == ["a:A", "c:C"]


def test_an_answer_that_a_reload_cuts_off_leaves_the_versions_that_another_tab_has_added():
    reload = "chat.attempt = { turn: { id: chat.turns[1].id, question: 'b', answers: [[]], results: [] } };"
    steps = UNDONE_EDIT_OF_A_FAILED_MESSAGE + reload + "chat.replaceContent(chat.content); chat.stop(); redo(1);"
    assert run_script(VERSIONS, steps) == ["a:A", "c:C"]


# Does what the page's buttons offer, at random. After each step it looks for every word as a user would: in the boxes,
# and in the turns of a copy of the chat, on which it presses Undo and Redo. Only a fragment that was never kept may go.
RANDOM_USE = """
import { Conversation } from "./conversation.mjs";
import { answerText, hasAnswerText, isAnswered, isProvisional } from "./turns.mjs";

const copyOf = (chat, generate) =>
  new Conversation(generate, JSON.parse(JSON.stringify({ ...chat.content, ...chat.unsentState, attempt: null })));

function findWords(chat, firstIndex, found) {
  for (const [index, turn] of chat.turns.entries()) {
    if (index < firstIndex) continue;
    const texts = [turn.question, answerText(turn), chat.unsent(turn.id).question];
    for (const word of texts.join(" ").split(/\\s+/)) found.add(word);
    for (let version = 0; version <= turn.otherVersions?.length; version++) {
      if (version === turn.versionIndex) continue;
      const other = copyOf(chat);
      other.switchVersion(other.turns[index], version);
      other.turns[index] = { ...other.turns[index], otherVersions: undefined };
      findWords(other, index, found);
    }
  }
  return found;
}

async function play(seed, used) {
  const below = (limit) => (seed = (seed * 48271) % 2147483647) % limit;
  const pick = (list) => list[below(list.length)];
  const words = new Set();
  let wordCount = 0;
  let stream;
  const generate = ({ attempt }) => (stream = { turn: attempt.turn, ...Promise.withResolvers() }).promise;
  let chat = new Conversation(generate);
  const type = (id) => {
    const word = `q${wordCount++}`;
    words.add(word);
    chat.changeUnsent(id, { question: `${chat.unsent(id).question} ${word}` });
  };
  const write = () => hasAnswerText(stream.turn) || stream.turn.answers[0].push(["text", `a${wordCount++}`, false]);
  const finish = () => {
    write();
    stream.turn.results.push({});
    stream.resolve();
    words.add(answerText(stream.turn));
  };
  const reload = () => {
    chat = Object.assign(copyOf(chat, generate), { attempt: structuredClone(chat.attempt) });
    chat.stop();
  };
  const whileRunning = { write, finish, stop: () => chat.stop(), fail: () => stream.reject(new Error()) };
  const offered = () => {
    const always = { type: () => type(null), send: () => (type(null), void chat.send()), reload };
    if (chat.isRunning) return { ...always, ...whileRunning };
    const turn = pick(chat.turns);
    const provisional = chat.turns.find(isProvisional);
    const edit = () => (chat.beginEdit(turn), type(turn.id));
    return {
      ...always,
      ...(turn && !isProvisional(turn) && { edit, sendEdit: () => (edit(), void chat.sendEdit()) }),
      ...(turn && isAnswered(turn) && { regenerate: () => void chat.regenerate(turn) }),
      ...(turn && !isAnswered(turn) && { retry: () => void chat.answer(turn) }),
      ...(turn?.otherVersions && { undoOrRedo: () => chat.switchVersion(turn, below(turn.otherVersions.length + 1)) }),
      ...(chat.editedId && { escape: () => chat.closeEdit() }),
      ...(provisional && { dismiss: () => chat.dismiss() }),
      ...(provisional && hasAnswerText(provisional) && { keep: () => chat.keep(provisional) }),
    };
  };
  const steps = [];
  while (steps.length < 60) {
    const [name, act] = pick(Object.entries(offered()));
    steps.push(name);
    used.add(name);
    const draft = chat.draft.question;
    act();
    await new Promise(setImmediate);
    for (const turn of chat.turns.filter(isAnswered)) words.add(answerText(turn));
    const found = findWords(chat, 0, new Set(chat.draft.question.split(" ")));
    const lost = [...words.difference(found)];
    const hasBoxChanged = !["type", "send"].includes(name) && chat.draft.question !== draft;
    if (lost.length || hasBoxChanged) return { steps, lost, hasBoxChanged };
  }
}

const used = new Set();
const faults = [];
for (const seed of cases) faults.push(await play(seed, used));
console.log(JSON.stringify([faults.filter(Boolean).slice(0, 1), [...used]]));
"""


def test_random_use_loses_no_typed_word_and_no_answer():
    faults, actions = run_script(RANDOM_USE, list(range(1, 41)))
    assert faults == []
    assert {"sendEdit", "regenerate", "retry", "undoOrRedo", "escape", "dismiss", "keep", "stop"} <= set(actions)
