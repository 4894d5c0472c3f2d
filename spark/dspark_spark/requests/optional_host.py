"""The base of dspark's HTTP connections, which serves requests with any number of `Host` headers."""

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol


class OptionalHostConnection(HttpToolsProtocol):
    """uvicorn's connection, without its requirement (since 0.59) of exactly one `Host` header.

    Scripts that write raw requests may omit that header or repeat it, and earlier releases of dspark served them.
    """

    def on_headers_complete(self) -> None:
        received_headers = list(self.headers)
        other_headers = [(name, value) for name, value in received_headers if name != b"host"]
        self.headers[:] = [*other_headers, (b"host", b"")]
        super().on_headers_complete()
        self.headers[:] = received_headers  # the application starts later, and must see the request as it came
