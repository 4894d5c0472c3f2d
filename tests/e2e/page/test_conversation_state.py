"""A conversation's state, alone in Node: what becomes of the turns and of the user's text when an answer ends early."""

import pytest

from tests.e2e.page.node import run_script

SCRIPT = """
import { Conversation } from "./conversation.mjs";
import { answerText } from "./turns.mjs";
const turnOf = (question, text) => ({ question, answers: [[["text", text, false]]], results: [{}] });
const generate = ({ attempt }) => {
  if (cases.text) attempt.turn.answers[0].push(["text", cases.text, false]);
  return new Promise(() => {});
};
const chat = new Conversation(generate, { turns: [turnOf("a", "A"), turnOf("b", "B")] });
if (cases.isEdit) chat.beginEdit(chat.turns[0]);
chat.changeUnsent({ question: "sent" });
chat.send();
chat.changeUnsent({ question: "typed" });
const reloaded = new Conversation(generate, JSON.parse(JSON.stringify({ ...chat.content, ...chat.unsentState })));
if (cases.isChangedElsewhere) reloaded.replaceContent({ turns: [turnOf("c", "C")] });
reloaded.stop();
console.log(JSON.stringify([reloaded.turns.map(answerText), reloaded.edit?.prompt.question, reloaded.draft.question]));
"""


@pytest.mark.parametrize(
    ("case", "answers", "edit", "draft"),
    [
        ({}, ["A", "B"], None, "sent\n\ntyped"),
        ({"text": "fragment"}, ["A", "B", "fragment"], None, "typed"),
        ({"text": "fragment", "isEdit": True}, ["A", "B"], "sent", "typed"),
        ({"text": "fragment", "isEdit": True, "isChangedElsewhere": True}, ["C"], None, "sent\n\ntyped"),
    ],
)
def test_a_reload_loses_neither_the_sent_question_nor_the_next_draft(case, answers, edit, draft):
    assert run_script(SCRIPT, case) == [answers, edit, draft]


def test_a_question_whose_answer_ends_within_its_reasoning_returns_with_its_file():
    script = """
    import { Conversation } from "./conversation.mjs";
    const generate = ({ attempt: { turn } }) => {
      turn.answers[0].push(["thought", "Let me think", false]);
      turn.results.push({ isCut: true });
    };
    const chat = new Conversation(generate, { draft: cases });
    await chat.send();
    console.log(JSON.stringify([chat.turns, chat.draft]));
    """
    prompt = {"question": "Summarise it.", "images": [], "files": [{"name": "notes.txt", "text": "notes"}]}
    assert run_script(script, prompt) == [[], prompt]
