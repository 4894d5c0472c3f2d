"""Chat formats: renders a conversation into a prompt, and parses reasoning and tool calls out of the model's output."""
