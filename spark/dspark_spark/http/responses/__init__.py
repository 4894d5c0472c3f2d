"""POST /v1/responses: the chat route's work under the names of the Responses API, with nothing stored."""
