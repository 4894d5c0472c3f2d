"""The prompts of a coding agent's turn: a source file and a request about it.

The files are modules of Python's standard library, which every installation has. No request asks to repeat its file,
which would suit prompt lookup far better than most of an agent's turns do.
"""

from bisect import bisect_right
from collections.abc import Callable
from importlib import import_module
from inspect import getsource

from dspark.errors import UserError

TURNS = (
    ("shlex", "Review this code. Name its three likeliest bugs, and show a fix for each."),
    ("tempfile", "Write pytest tests for the functions above, with the edge cases that you consider most important."),
    ("csv", "Explain how this code works to a new colleague, and give a short example of its use."),
    ("base64", "I want to add type annotations and clearer error messages. Make a plan, and then show the first step."),
    ("gzip", "Which parts of this code are slow for large inputs? Propose changes, with code."),
    ("calendar", "Write a command-line tool that uses this module, and explain your choices."),
)
_MAX_CHARACTERS_PER_TOKEN = 8


def write_question(number: int, prompt_tokens: int, count_tokens: Callable[[str], int]) -> str:
    """Return the prompt of turn `number`, with as many source lines as fit into `prompt_tokens`. Raises UserError.

    If the turn's module is too short, the modules of the next turns are appended.
    """
    turn_index = number % len(TURNS)
    module, request = TURNS[turn_index]
    source = "".join(getsource(import_module(name)) for name, _ in (*TURNS[turn_index:], *TURNS[:turn_index]))
    lines = source[: prompt_tokens * _MAX_CHARACTERS_PER_TOKEN].splitlines(keepends=True)

    def question(line_count: int) -> str:
        return f"Here is the start of {module}.py:\n\n```python\n{''.join(lines[:line_count])}```\n\n{request}"

    line_counts = range(1, len(lines) + 1)
    fitting_line_count = bisect_right(line_counts, prompt_tokens, key=lambda count: count_tokens(question(count)))
    if not fitting_line_count:
        raise UserError(f"an agent's prompt needs at least {count_tokens(question(1)):,} tokens")
    if fitting_line_count == source.count("\n"):
        raise UserError(
            f"there is source for an agent's prompt of at most {count_tokens(question(fitting_line_count)):,} tokens"
        )
    return question(fitting_line_count)
