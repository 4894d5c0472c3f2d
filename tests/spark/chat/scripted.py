"""A scripted model behind the real endpoint, and what a client of each API gets from it."""

import json

from dspark_spark.engine.api import GrammarError, SubstitutedToken
from dspark_spark.requests.tokenizer import decode_with_special
from tests.spark.http.answers import USER

SCHEMA = {
    "type": "object",
    "properties": {
        "text": {"type": "string"},
        "code": {"$ref": "#/$defs/code"},
        "count": {"type": "integer", "enum": [1, 12], "default": 1},
        "force": {"type": "boolean"},
        "edits": {"type": "array", "items": {"type": "object"}},
        "note": {"type": ["string", "null"]},
    },
    "required": ["text"],
    "$defs": {"code": {"type": "string"}},
}
VALUES = {
    "text": ' é"}\\\n</param <|\n',
    "code": "12",
    "count": 12,
    "force": True,
    "edits": [{"a": [1.5, "}"]}],
    "note": None,
}
SAY, SAY_NO = ("say", VALUES), ("say_no", {})
FUNCTIONS = [{"name": "say", "parameters": SCHEMA}, {"name": "say_no"}]
TOOLS = [{"type": "function", "function": function} for function in FUNCTIONS]


class Model:
    """A scripted model behind the real endpoint."""

    def __init__(self, endpoint):
        self.endpoint, self.engine, self.tokenizer = endpoint, endpoint.engine, endpoint.tokenizer
        self.engine.max_context = 9999

    def says(self, text, width=3):
        ids = self.tokenizer.encode(text) if isinstance(text, str) else text
        self.engine.script = [tuple(ids[start : start + width]) for start in range(0, len(ids), width)]

    def post(self, path, body):
        """The answer, or the events of a stream."""
        response = self.endpoint.post(path, body)
        assert response.status_code == 200, response.text
        if not body.get("stream"):
            return response.json()
        return [json.loads(line[6:]) for line in response.text.split("\n") if line.startswith("data: {")]

    def ask(self, **fields):
        return self.post("/v1/chat/completions", {"messages": USER} | fields)

    def allows(self, text):
        """Whether the grammar of the last request has this whole text, and the server would not replace its EOS."""
        params = self.engine.requests[-1].params
        state, forcer = params.grammar, params.token_forcer
        try:
            for token in self.tokenizer.encode(text) if isinstance(text, str) else text:
                if forcer and token in self.tokenizer.eos_ids and forcer.substitute(token) != token:
                    return False
                forcer = forcer and forcer.after(token)
                if isinstance(state := state.after(token), SubstitutedToken):
                    return False
        except GrammarError:
            return False
        return True

    def letters(self, text):
        return [token for letter in text for token in self.tokenizer.encode(letter)]

    @property
    def prompt(self):
        return decode_with_special(self.tokenizer, self.engine.requests[-1].prompt_ids).decode()


def from_chat(model, stream, **fields):
    answer = model.ask(stream=stream, **({"tools": TOOLS} | fields))
    parts = [one["choices"][0]["delta"] for one in answer] if stream else [answer["choices"][0]["message"]]
    calls = []
    for function in (call["function"] for part in parts for call in part.get("tool_calls", ())):
        calls += [[function["name"], ""]] if "name" in function else []
        calls[-1][1] += function["arguments"]
    thought, words = ("".join(part.get(key) or "" for part in parts) for key in ("reasoning", "content"))
    return thought, words, [(name, json.loads(arguments)) for name, arguments in calls]


def from_responses(model, stream, **fields):
    tools = [{"type": "function"} | function for function in FUNCTIONS]
    answer = model.post("/v1/responses", {"input": "hi", "tools": tools, "stream": stream} | fields)
    items = (answer[-1]["response"] if stream else answer)["output"]
    thought, words = (
        "".join(i["content"][0]["text"] for i in items if i["type"] == t) for t in ("reasoning", "message")
    )
    calls = [item for item in items if item["type"] == "function_call"]
    if stream:
        deltas = "".join(one["delta"] for one in answer if one["type"].endswith(".delta"))
        assert deltas == thought + words + "".join(call["arguments"] for call in calls)
    return thought, words, [(call["name"], json.loads(call["arguments"])) for call in calls]


def from_messages(model, stream, **fields):
    tools = [{"name": one["name"], "input_schema": one.get("parameters")} for one in FUNCTIONS]
    answer = model.post(
        "/v1/messages", {"messages": USER, "tools": tools, "max_tokens": 999, "stream": stream} | fields
    )
    blocks = [one["content_block"] for one in answer if "content_block" in one] if stream else answer["content"]
    for one in answer if stream else ():
        if one["type"] == "content_block_delta":
            block, [key] = blocks[one["index"]], one["delta"].keys() - {"type"}
            block[key] = block.get(key, "") + one["delta"][key]
    thought, words = ("".join(block.get(key, "") for block in blocks) for key in ("thinking", "text"))
    calls = [block for block in blocks if block["type"] == "tool_use"]
    return thought, words, [(one["name"], json.loads(one["partial_json"]) if stream else one["input"]) for one in calls]


APIS = (from_chat, from_responses, from_messages)
