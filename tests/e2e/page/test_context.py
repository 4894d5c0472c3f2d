"""How the page keeps a chat within the context, in Node, against a model for which each character is a token."""

from itertools import pairwise

from tests.e2e.page.node import run_script

SCRIPT = """
import { ContextWindow, answerInFull } from "./context.mjs";
const contextTokens = 200;
const history = [];
const report = [];
let droppedTurns = 0;
for (const { question = "q".repeat(10), answerTokens = 10, part = "text", maxTokens } of cases) {
  const answer = { text: "", thought: "", clear: () => (answer.thought = "") };
  const accepted = [];
  const send = async ({ messages, max_tokens = maxTokens ?? Infinity }) => {
    const prompt_tokens = messages.map((message) => message.content).join("").length;
    if (prompt_tokens >= contextTokens) throw { code: "context_length_exceeded", message: "Too long." };
    accepted.push(messages);
    const missing = answerTokens - answer.text.length;
    const completion_tokens = Math.min(missing, contextTokens - prompt_tokens, max_tokens);
    answer[part] += "a".repeat(completion_tokens);
    const isCut = completion_tokens < missing;
    const facts = { is_context_full: isCut && prompt_tokens + completion_tokens === contextTokens };
    return { usage: { prompt_tokens, completion_tokens }, timing: {}, isCut, facts };
  };
  const context = new ContextWindow("system", history, { question }, droppedTurns);
  const result = await answerInFull(context, send, answer, maxTokens).catch(String);
  droppedTurns = context.droppedTurns;
  history.push({ prompt: { question }, answerText: answer.text });
  report.push({ ...answer, result, accepted, droppedTurns });
}
console.log(JSON.stringify(report));
"""


def ninth_turn(**turn):
    return run_script(SCRIPT, [{}] * 8 + [turn])[-1]


def test_many_turns_go_at_once_and_the_system_prompt_stays():
    turns = run_script(SCRIPT, [{}] * 60)
    assert {turn["text"] for turn in turns} == {"a" * 10}
    assert {later["droppedTurns"] - earlier["droppedTurns"] for earlier, later in pairwise(turns)} == {0, 5}
    assert {messages[0]["role"] for turn in turns for messages in turn["accepted"]} == {"system"}


def test_a_long_message_drops_as_much_as_it_needs_and_a_huge_one_nothing():
    assert ninth_turn(question="q" * 130)["droppedTurns"] == 6
    huge = ninth_turn(question="q" * 300)
    assert huge["droppedTurns"] == 0
    assert "even without any earlier turns. Too long." in huge["result"]


def test_an_answer_is_continued_up_to_the_users_limit():
    turn = ninth_turn(answerTokens=100, maxTokens=50)
    assert turn["accepted"][1][-1] == {"role": "assistant", "content": "a" * 24}
    assert len(turn["text"]) == turn["result"]["usage"]["completion_tokens"] == 50
    assert ninth_turn(answerTokens=100, maxTokens=24)["droppedTurns"] == 0


def test_an_endless_answer_ends_when_nothing_is_left_to_drop():
    assert ninth_turn(answerTokens=1000)["result"]["isCut"]


def test_cut_reasoning_starts_again():
    turn = ninth_turn(answerTokens=50, part="thought")
    assert turn["thought"] == "a" * 50
    assert [messages[-1]["role"] for messages in turn["accepted"]] == ["user", "user"]
