"""POST /v1/messages: the chat route's work under the names of Anthropic's Messages API."""
