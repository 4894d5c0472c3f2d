"""The base of dspark's HTTP connections, which serves requests without a `Host` header."""

from __future__ import annotations

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol


class OptionalHostConnection(HttpToolsProtocol):
    """uvicorn's connection, without the demand for a `Host` header that uvicorn 0.59 has added.

    Scripts that write their own requests often leave that header out, and every release of dspark has served them.
    """

    def on_headers_complete(self) -> None:
        if any(name == b"host" for name, _ in self.headers):
            super().on_headers_complete()
            return
        self.headers.append((b"host", b""))
        super().on_headers_complete()
        self.headers.pop()  # the application starts later, and must see the request as it came
