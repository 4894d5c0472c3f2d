"""POST /v1/responses: chat completions in the format of OpenAI's Responses API. No response is stored."""
