"""The HTTP client of `dspark chat` and `dspark run`. It uses only the standard library, which imports quickly.

A model's *card* is its entry in /v1/models. A *server of several models* (`dspark serve --all-models`) loads each model
on demand, and so gives each card a `status`.
"""

import http.client
import json
import re
import socket
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import SplitResult, quote, urlsplit

from dspark import system
from dspark.process import http_client
from dspark.process.access import host_names

_API_PATH = re.compile(r"(/v1(/chat/completions|/completions|/models)?)?/*$")
"""The end of a pasted URL that must be cut off: people give an OpenAI base URL, or a whole route."""


class ChatError(RuntimeError):
    """The endpoint refused or is unreachable, as the message says. `code` is the API's error code."""

    def __init__(self, message: str, code: str | None = None) -> None:
        super().__init__(message)
        self.code = code


class _InterruptibleResponse(http.client.HTTPResponse):
    """A response whose reads Ctrl-C can interrupt on Windows too, since a long prefill keeps the server silent."""

    def __init__(self, connected: socket.socket, *arguments: Any, **options: Any) -> None:
        super().__init__(connected, *arguments, **options)
        system.make_interruptible(self.fp, connected)


@dataclass(frozen=True, slots=True)
class ChatClient:
    """A client of the server at `url`. Every way in which a request can fail raises ChatError."""

    url: str
    api_key: str | None = field(default=None, repr=False)
    chosen_model: str | None = None
    """The model to ask. With None, it is the first that the server lists at the time of each request."""
    has_server_ended: Callable[[], bool] = lambda: False
    """Whether the chat's own server has ended. Nothing is sent then, because another user may have taken its port."""

    def model(self) -> str:
        """Return the model name to send: the chosen model, or else the first that the server lists."""
        return self.chosen_model or str(self.model_card()["id"])

    def model_card(self) -> dict[str, Any]:
        """Return the chosen model's card, or the first if none is chosen. This loads no model."""
        if not self.chosen_model:
            return self.list_cards()[0]
        with self._request("GET", f"/v1/models/{quote(self.chosen_model, errors='replace')}") as response:
            card = json.loads(response.read())
            card = {**card, "id": str(card["id"])}
        if http_client.is_embedding_card(card):
            raise ChatError(
                f"{card['id']} is an embedding model or a reranker, which cannot chat: name a language model"
            )
        return card

    def list_cards(self) -> list[dict[str, Any]]:
        """Return the cards of the server's language models, of which there is at least one."""
        with self._request("GET", "/v1/models") as response:
            cards = [{**card, "id": str(card["id"])} for card in json.loads(response.read())["data"]]
        if not cards:
            raise ChatError(f"{self.url} has no model yet: download one there with `dspark pull MODEL`")
        if all(map(http_client.is_embedding_card, cards)):
            raise ChatError(f"{self.url} has only embedding models, which cannot chat: serve a language model")
        return [card for card in cards if not http_client.is_embedding_card(card)]

    def is_model_loaded(self) -> bool:
        """Return whether the model is loaded. Only a server of several models gives its cards a status."""
        status = self.model_card().get("status")
        return not isinstance(status, dict) or status.get("value") == "loaded"

    def max_context(self) -> int | None:
        """Return the model's context length, or None if its card does not say."""
        return self.model_card().get("max_model_len")

    def chat_hints(self) -> dict[str, Any]:
        """Return the server's advice: the `sampling` to use if nobody has chosen any, and a `note` on the model.

        The result is empty while the model is not loaded, or behind a proxy that passes on /v1 alone.
        """
        query = f"{self._model_query}&autoload=false" if self.chosen_model else ""
        with suppress(ChatError), self._request("GET", f"/props{query}") as response:
            return dict(dict(json.loads(response.read())).get("dspark_chat") or {})
        return {}

    @property
    def _model_query(self) -> str:
        return f"?model={quote(self.chosen_model, errors='replace')}" if self.chosen_model else ""

    def engine(self) -> dict[str, Any]:
        """Return the object `engine` of the server's /ready, including the state of its draft workers."""
        with self._request("GET", f"/ready{self._model_query}") as response:
            return dict(json.loads(response.read())["engine"])

    def stream(self, fields: Mapping[str, object]) -> Generator[dict[str, Any]]:
        """Yield one chat completion's events. Closing the iterator cancels it. Fields that are None are not sent."""
        body = {
            "model": self.model(),
            "stream": True,
            "stream_options": {"include_usage": True},
            "dspark_token_origins": True,
            "dspark_chat": True,
            **{name: value for name, value in fields.items() if value is not None},
        }
        with self._request("POST", "/v1/chat/completions", json.dumps(body)) as response:
            yield from _events(response)

    @contextmanager
    def _request(self, method: str, path: str, body: str | None = None) -> Iterator[http.client.HTTPResponse]:
        if self.has_server_ended():
            raise ChatError("this chat's server has ended: /save the conversation, and continue it with --resume")
        connection = self._connection()
        headers = {"Content-Type": b"application/json"}
        connection.response_class = _InterruptibleResponse
        if key := (self.api_key or "").strip():
            if not key.isprintable():  # the library's own error would quote it
                raise ChatError("--api-key: a key is one line of text")
            headers["Authorization"] = f"Bearer {key}".encode()
        try:
            connection.request(method, _API_PATH.sub("", self.split_url().path, count=1) + path, body, headers)
            response = connection.getresponse()
            if response.status == 401:
                problem = "does not know this API key" if key else "asks for an API key"
                raise ChatError(f"401: {self.url} {problem}: give one with --api-key-file, --api-key or DSPARK_API_KEY")
            if response.status != 200:
                raise _parse_refusal(response.status, response.read())
            yield response
        except OSError as error:
            remedy = "start it with `dspark serve`, or give --url the address that `dspark status` shows"
            raise ChatError(f"cannot reach {self.url}: {error}; {remedy}") from None
        except (http.client.HTTPException, ValueError, LookupError, TypeError) as error:
            raise ChatError(f"{self.url} does not answer like a dspark endpoint: {error!r}") from None
        finally:
            connection.close()

    def split_url(self) -> SplitResult:
        return urlsplit(self.url if "://" in self.url else f"http://{self.url}")

    def _connection(self) -> http.client.HTTPConnection:
        connection_classes: dict[str, type[http.client.HTTPConnection]] = {
            "http": http.client.HTTPConnection,
            "https": http.client.HTTPSConnection,
        }
        with suppress(KeyError, ValueError, http.client.InvalidURL):
            parts = self.split_url()
            host = parts.hostname or ""
            if host_names.is_well_formed(host):
                return connection_classes[parts.scheme](host, parts.port)
        raise ChatError(f"--url {self.url!r}: give the endpoint's base URL, e.g. http://127.0.0.1:8000")


def _events(response: http.client.HTTPResponse) -> Iterator[dict[str, Any]]:
    """Yield the JSON events of a stream. Raises ChatError for an error event, or if the stream is cut off."""
    for data in http_client.read_event_data(response):
        if data == http_client.END_OF_STREAM:
            return
        if not data:  # a proxy may keep the connection alive with empty events
            continue
        event = json.loads(data)
        if "error" in event:
            raise ChatError(event["error"]["message"])
        yield event
    raise ChatError("the answer was cut off")


def _parse_refusal(status: int, body: bytes) -> ChatError:
    try:
        error = json.loads(body)["error"]
        return ChatError(f"{status}: {error['message']}", error.get("code"))
    except ValueError, KeyError, TypeError:
        return ChatError(f"{status}: {body[:200].decode(errors='replace')}")
