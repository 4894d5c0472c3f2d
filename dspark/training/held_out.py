"""The built-in prompts for benchmarks and greedy comparisons. `held_out.toml` has them, and describes each set."""

import tomllib
from importlib import resources

_SETS = tomllib.loads((resources.files(__package__) / "held_out.toml").read_text("utf-8"))
_EDIT_PROMPT = "{request} Reply with the whole updated file and nothing else.\n\n```{language}\n{file}```"

PREDICTIONS: dict[str, str] = {_EDIT_PROMPT.format(**edit): edit["file"] for edit in _SETS["edit"]}
"""The `prediction` of each editing prompt: the text that a client expects the answer to mostly keep."""

PROMPT_SETS: dict[str, tuple[str, ...]] = {
    "self": tuple(_SETS["self"]),
    "people": tuple(_SETS["people"]),
    "code": tuple(_SETS["code"]),
    "edit": tuple(PREDICTIONS),
    "foreign": tuple(_SETS["foreign"]),
    "thoughts": tuple(_SETS["thoughts"]),
}


def chat(question: str) -> dict[str, object]:
    """Return the body of a chat request that asks this question."""
    messages = [{"role": "user", "content": question}]
    return {"messages": messages, "chat_template_kwargs": {"enable_thinking": question in PROMPT_SETS["thoughts"]}}
