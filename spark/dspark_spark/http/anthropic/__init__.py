"""POST /v1/messages: chat completions in the format of Anthropic's Messages API."""
