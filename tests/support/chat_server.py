"""A scripted endpoint for the terminal chat, in which each word is one token."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

from typer.testing import CliRunner

from dspark.app.cli import app


class ChatServer(HTTPServer):
    """Answers every question with `reasoning` and `answer`, as far as `max_context` allows."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.cards = [{"id": "m"}]
        self.max_context = 1000
        self.reasoning = ""
        self.answer = "fine"
        self.props = {}
        self.accepted = []

    @property
    def last_prompt(self):
        return [message["content"].strip() for message in self.accepted[-1]["messages"]]

    def chat(self, lines, *words, status=0):
        """Pipe `lines` into `dspark chat`, and return the result."""
        result = CliRunner().invoke(app, ["chat", "--url", self.url, *words], lines, catch_exceptions=False)
        assert result.exit_code == status, result.output
        return result


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = urlsplit(self.path)
        cards = {card["id"]: card | {"max_model_len": self.server.max_context} for card in self.server.cards}
        routes = {"/v1/models": {"data": list(cards.values())}, "/props": self.server.props}
        routes |= {f"/v1/models/{name}": card for name, card in cards.items()}
        if url.path == "/props" and url.query:
            cards[parse_qs(url.query)["model"][0]]["status"]["value"] = "loaded"
        body = routes.get(unquote(url.path))
        self._send(404 if body is None else 200, json.dumps(body))

    def do_POST(self):
        server = self.server
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        lengths = [len(str(message["content"]).split()) for message in body["messages"]]
        free_tokens = server.max_context - sum(lengths)
        if free_tokens < 1:
            self._send(400, json.dumps({"error": {"message": "too long", "code": "context_length_exceeded"}}))
            return
        server.accepted.append(body)
        server.cards.reverse()  # as if another client had used another model
        deltas = [{"content": f"{word} "} for word in server.answer.split()]
        if body.get("continue_final_message"):
            deltas = deltas[lengths[-1] :]
        else:
            deltas = [{"reasoning": f"{word} "} for word in server.reasoning.split()] + deltas
        sent = deltas[:free_tokens][: body.get("max_tokens")]
        events = [{"choices": [{"delta": delta}]} for delta in sent]
        events.append({"choices": [{"delta": {}, "finish_reason": "stop" if sent == deltas else "length"}]})
        usage = {"completion_tokens": len(sent), "total_tokens": sum(lengths) + len(sent)}
        events.append({"choices": [], "usage": usage})
        self._send(200, "".join(f"data: {json.dumps(event)}\n\n" for event in events) + "data: [DONE]\n\n")

    def _send(self, status, text):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


@contextmanager
def running_chat_server():
    with ChatServer() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
