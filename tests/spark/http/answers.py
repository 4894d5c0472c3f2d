"""Scripts for the scripted engine, and looks at what it was asked."""

import json

from dspark_spark.engine.api import GrammarError, SubstitutedToken

END = (257,)
IGNORED = "x-dspark-ignored-params"
USER = [{"role": "user", "content": "hi"}]
QUESTIONS = {
    "completions": {"prompt": "hi"},
    "chat/completions": {"messages": USER},
    "responses": {"input": "hi"},
    "messages": {"messages": USER, "max_tokens": 9},
}
CITY = {"type": "object", "properties": {"city": {"type": "string"}}}


def call(name, **arguments):
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments}, ensure_ascii=False)}\n</tool_call>"


def rounds(text, width=5):
    data = text.encode()
    return [*(data[start : start + width] for start in range(0, len(data), width)), END]


def events_of(answer):
    return [json.loads(line[6:]) for line in answer.text.splitlines() if line.startswith("data: {")]


def last_prompt(endpoint):
    return endpoint.tokenizer.decode_bytes(endpoint.engine.requests[-1].prompt_ids).decode()


def allows(endpoint, text):
    """Whether the grammar of the last request has this whole text."""
    state = endpoint.engine.requests[-1].params.grammar
    try:
        for token in (*text.encode(), *END):
            if isinstance(state := state.after(token), SubstitutedToken):
                return False
    except GrammarError:
        return False
    return True
