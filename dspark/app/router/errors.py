"""The errors that the router itself answers, in a form that OpenAI's and Anthropic's clients both read.

Only for headers that are unfinished or not valid HTTP does HAProxy before 3.3 send its own HTML page.
"""

import json
from dataclasses import dataclass
from http import HTTPStatus


@dataclass(frozen=True)
class RouterError:
    """One error answer. Its message must not contain a single quote, which would end it in the configuration."""

    status: int
    code: str
    message: str

    @property
    def file_name(self) -> str:
        return f"router-{self.status}.http"

    def as_reply(self) -> str:
        """Return the arguments of a rule that answers with this error."""
        return f"status {self.status} content-type application/json string '{self._body()}'"

    def as_file(self) -> bytes:
        """Return the whole response. For an invalid request, HAProxy takes only a file, and only from 3.3 on."""
        body = self._body()
        head = [
            f"HTTP/1.1 {self.status} {HTTPStatus(self.status).phrase}",
            "Content-Type: application/json",
            f"Content-Length: {len(body)}",
        ]
        if self.status == HTTPStatus.SERVICE_UNAVAILABLE:
            head.append("Retry-After: 1")
        return "\r\n".join([*head, "", body]).encode("ascii")

    def _body(self) -> str:
        kind = "api_error" if self.status >= 500 else "invalid_request_error"
        error = {"type": kind, "code": self.code, "param": None, "message": self.message}
        return json.dumps({"type": "error", "error": error})


UNKNOWN_REPLICA = RouterError(
    404,
    "unknown_replica",
    "each replica has its own metrics: ask for /metrics?replica=N, with the number of a ready replica, from 0",
)
ONLY_METRICS = RouterError(404, "not_found", "this port serves only /metrics")
HEADERS_TOO_LARGE = RouterError(431, "headers_too_large", "the request line and headers are too large; send less")

_BUILT_IN = (
    RouterError(400, "invalid_http", "the request is not valid HTTP/1.1"),
    RouterError(408, "request_timeout", "the request did not arrive in time; send it faster"),
    RouterError(413, "request_too_large", "the router does not accept a body in this request"),
    RouterError(500, "router_error", "the router could not process the request; see `dspark logs router`"),
    RouterError(501, "not_implemented", "the router does not support the transfer encoding or upgrade of this request"),
    RouterError(502, "replica_lost", "the replica was lost before it answered; send the request again"),
    RouterError(503, "no_replica", "no replica is ready; try again later, or see `dspark status`"),
    RouterError(504, "replica_timeout", "the replica did not answer in time; send the request again"),
)
_BUILT_IN_SINCE_3_1 = (RouterError(414, "uri_too_long", "the URL is too long; send less"), HEADERS_TOO_LARGE)


def replacements(version: tuple[int, int]) -> tuple[RouterError, ...]:
    """Return the errors that replace the HTML pages of a version of HAProxy, which refuses a status that it lacks."""
    return _BUILT_IN + _BUILT_IN_SINCE_3_1 if version >= (3, 1) else _BUILT_IN
