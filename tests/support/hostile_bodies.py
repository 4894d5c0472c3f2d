"""Costly and malformed bodies for every POST route of a running server, and a tiny model on which they are costly.

The routes and their fields come from the server's /openapi.json, so later ones are covered too.
"""

import gzip
import http.client
import json
import socket
import threading
from contextlib import closing, suppress
from typing import NamedTuple

MAX_BODY_BYTES = 4 * 2**20
FILL_BYTES = MAX_BODY_BYTES - 4096
CONTEXT = 131_072
HOLE = "<the hole>"
"""The value in whose place a body gets its raw JSON."""

ENDLESS = {"prompt": "Hi", "max_tokens": -1, "ignore_eos": True, "temperature": 1, "seed": 1, "return_token_ids": True}

QUADRATIC_TEMPLATE = """
{%- if tools %}{{ tools | tojson(indent=4) }}{% endif %}
{%- for message in messages %}
    {%- set found = namespace(count=0) %}
    {%- for other in messages if other.get("role") == message.get("role") %}
        {%- set found.count = found.count + 1 %}
    {%- endfor %}
    {{- message.role }}: {{ message.content }}<|end|>
{%- endfor %}assistant: """
"""As Gemma 4's template does, it searches the history for each message. As Llama 3's does, it indents the tools."""


def write_model(folder):
    """Write a tiny model with a long context, tokens for infill, and a token as long as real vocabularies have."""
    from dspark.random_models import tiny_pair  # it imports torch

    tiny_pair.write_target(folder, scale=0.04, head_dim=32, vocab_size=320, max_position_embeddings=CONTEXT)
    tokens = (folder / "tokenizer.json").read_text("utf-8")
    for number, token in enumerate(("<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>", f"<|{'x' * 80}|>")):
        tokens = tokens.replace(f"<|extra{number}|>", token)
    (folder / "tokenizer.json").write_text(tokens, "utf-8")
    config = json.loads((folder / "tokenizer_config.json").read_text("utf-8"))
    (folder / "tokenizer_config.json").write_text(json.dumps(config | {"chat_template": QUADRATIC_TEMPLATE}), "utf-8")
    return folder


def long_history(message_count):
    return [{"role": ("user", "assistant")[number % 2], "content": "ok"} for number in range(message_count | 1)]


class Body(NamedTuple):
    name: str
    data: bytes
    must_be_refused: bool = True
    encoding: str = "identity"
    is_slow_to_refuse: bool = False
    """The parser needs seconds to find what is wrong, before any route sees the body."""


class PostRoute:
    """A route of an OpenAPI `document`. `example` is a valid request for it."""

    def __init__(self, document, path, fields):
        described = document["paths"][path]["post"]["requestBody"]["content"]["application/json"]
        self.path = path
        self.example = described["example"] | fields
        self._schema = described["schema"]
        self._definitions = document["components"]["schemas"]

    def with_field(self, name, raw_json):
        return _fill(self.example | {name: HOLE}, raw_json)

    def list_generic_bodies(self):
        """Yield the bodies whose cost does not depend on the route's fields."""
        yield Body("too large", self.with_field("x", b'"%b"' % (b"a " * MAX_BODY_BYTES)))
        yield Body("a gzip bomb", gzip.compress(b" " * 2**20) * 200, encoding="gzip")
        yield Body("a million objects", self.with_field("x", _repeat(b"{}")))
        yield Body("many nested lists", self.with_field("x", _repeat(b"[" * 50 + b"]" * 50)))
        yield Body("the most lists", self.with_field("x", _repeat(b"[1]", 4 * 260_000)), must_be_refused=False)
        yield Body("deep nesting", self.with_field("x", b"[" * 100_000 + b"]" * 100_000))
        yield Body("NaN at the end", self.with_field("x", _repeat(b"1")[:-1] + b",NaN]"), is_slow_to_refuse=True)
        escapes = b'"\\ud800' + b"\\\\a" * (FILL_BYTES // 3)
        yield Body("escapes, cut off", self.with_field("x", escapes), is_slow_to_refuse=True)
        unknown_fields = b",".join(b'"%x":1' % number for number in range(400_000))
        yield Body("unknown fields", self.with_field("x", b"1," + unknown_fields), must_be_refused=False)

    def list_field_bodies(self, fill_bytes=FILL_BYTES):
        """Yield bodies that fill each list of the route with wrong items, and each text of its example with a paste."""
        for location, skeleton in self._find_lists(self._schema, ()):
            for item in (b"{}", b"null"):
                items = _repeat(item, min(fill_bytes, 250_000 * 3) if item == b"{}" else fill_bytes)
                # Some lists take any items, and some fields are ignored if they are wrong.
                yield Body(f"{'.'.join(location)} of {item.decode()}", _fill(self.example | skeleton, items), False)
        paste = json.dumps("1234567,8.25\n" * (FILL_BYTES // 14)).encode()
        yield Body("a paste as model", self.with_field("model", paste))
        for name, value in self.example.items():
            if name == "messages":
                yield Body("a paste", _fill(self.example | {name: [{"role": "user", "content": HOLE}]}, paste))
            elif isinstance(value, str) and name != "model":
                cut = {"truncate_prompt_tokens": 8} if self.path == "/infill" else {}  # it cuts unasked
                yield Body(f"a paste as {name}", _fill(self.example | cut | {name: HOLE}, paste), not cut)

    def list_chat_bodies(self):
        """Yield bodies whose parts are all valid, and which are refused only for their sum or their rendering."""
        if "messages" not in self.example:
            return
        message = {"role": "user", "content": [{"type": "text", "text": "a"}] * 1000}
        yield Body("valid parts", _fill(self.example | {"messages": [message] * 140}, b""))
        spelled = {"role": "user", "content": "<|end|>" * 500_000}
        yield Body("control tokens", _fill(self.example | {"messages": [spelled]}, b""))
        schema = {"type": "object", "default": HOLE}
        tool = _make_tool(self.path, "f", schema)
        nested = b"[" * 200 + _repeat(b"1", 1_000_000) + b"]" * 200
        yield Body("a nested schema", _fill(self.example | {"tools": [tool]}, nested))
        tools = [_make_tool(self.path, f"f{number}", {"type": "object"}) for number in range(20_000)]
        yield Body("many tools", _fill(self.example | {"tools": tools}, b""))
        # How deep Python's parser goes depends on the size of the thread's stack.
        for depth in (600, 6_000, 30_000, 200_000):
            variables = self.with_field("chat_template_kwargs", b'{"x":' * depth + b"1" + b"}" * depth)
            yield Body(f"variables at depth {depth}", variables, must_be_refused=depth == 200_000)

    def _find_lists(self, schema, location):
        """Yield the location of each list within `schema`, with a value that has `HOLE` there."""
        if "$ref" in schema:
            schema = self._definitions[schema["$ref"].rpartition("/")[2]]
        for option in schema.get("anyOf", ()):
            yield from self._find_lists(option, location)
        if schema.get("type") == "array":
            yield location, HOLE
            for inner, value in self._find_lists(schema.get("items", {}), (*location, "0")):
                yield inner, [value]
        for name, field in schema.get("properties", {}).items():
            role = {"role": "user"} if "role" in schema["properties"] else {}
            for inner, value in self._find_lists(field, (*location, name)):
                yield inner, role | {name: value}


def _make_tool(path, name, schema):
    if path.startswith("/v1/messages"):
        return {"name": name, "input_schema": schema}
    return {"function": {"name": name, "parameters": schema}}


def _repeat(item, size_bytes=FILL_BYTES):
    return b"[%b]" % ((item + b",") * (size_bytes // (len(item) + 1)))[:-1]


def _fill(body, raw_json):
    return json.dumps(body, separators=(",", ":")).encode().replace(json.dumps(HOLE).encode(), raw_json)


class Client:
    """A client of the server at `url`. `fields` are part of every example, as a gateway's `model` must be."""

    def __init__(self, url, **fields):
        self._address = url.removeprefix("http://")
        self.fields = fields

    def connect(self):
        return http.client.HTTPConnection(self._address, timeout=240)

    def send(self, path, data=None, encoding="identity"):
        """Send a request, and return its connection without reading the answer."""
        if isinstance(data, dict):
            data = json.dumps(data | self.fields).encode()
        connection = self.connect()
        headers = {"content-type": "application/json", "content-encoding": encoding}
        connection.request("GET" if data is None else "POST", path, data, headers)
        return connection

    def ask(self, path, data=None, encoding="identity"):
        """Return the status and the body of the answer."""
        with closing(self.send(path, data, encoding)) as connection:
            answer = connection.getresponse()
            return answer.status, answer.read()

    def list_post_routes(self):
        document = json.loads(self.ask("/openapi.json")[1])
        return [PostRoute(document, path, self.fields) for path, item in document["paths"].items() if "post" in item]

    def read_metric(self, name):
        lines = self.ask("/metrics")[1].decode().splitlines()
        return sum(
            float(line.split()[-1]) for line in lines if line.startswith((f"dspark:{name} ", f"dspark:{name}{{"))
        )


class EndlessStream(threading.Thread):
    """An ordinary stream that is read in the background. `errors` has its error events."""

    def __init__(self, client):
        super().__init__(daemon=True)
        self.token_ids = []
        self.errors = []
        self._connection = client.send("/v1/completions", ENDLESS | {"stream": True})
        self._socket = self._connection.sock
        self.start()

    def run(self):
        with closing(self._connection), suppress(OSError, ValueError, http.client.HTTPException):
            for line in self._connection.getresponse():
                if b'"error"' in line[:16]:
                    self.errors.append(line)
                elif line.startswith(b"data: {"):
                    self.token_ids += json.loads(line[6:])["choices"][0].get("token_ids", ())

    def close(self):
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self.join()


def count_finished_streams(client, stream_count, **fields):
    """Open all streams while endless ones fill the slots, and return how many of them then finish."""
    slot_holders = [EndlessStream(client) for _ in range(8)]
    body = {"prompt": "Hi", "max_tokens": 4, "ignore_eos": True, "stream": True} | fields
    connections = [client.send("/v1/completions", body) for _ in range(stream_count)]
    answers = [connection.getresponse() for connection in connections]  # a stream's headers come before its slot
    for holder in slot_holders:
        holder.close()
    texts = [answer.read() for answer in answers]
    for connection in connections:
        connection.close()
    return sum(text.endswith(b"data: [DONE]\n\n") and b'"error"' not in text for text in texts)
