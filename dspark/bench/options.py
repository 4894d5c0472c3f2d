"""The options that several benchmarks take, and their progress lines."""

import shlex
import sys
from enum import StrEnum
from typing import Annotated

import typer
from typer.models import OptionInfo

from dspark.errors import UserError


class PromptSet(StrEnum):
    """Names of `dspark.training.held_out.PROMPT_SETS`."""

    SELF = "self"
    PEOPLE = "people"
    CODE = "code"
    EDIT = "edit"
    FOREIGN = "foreign"
    THOUGHTS = "thoughts"


Cases = Annotated[
    list[str] | None,
    typer.Option(
        help="A case to measure; repeat it for more. Its name gives the set of prompts, the requests at once and "
        "the temperature, as in people_16_t0, code_t0.7 or t1, or a prompt's length, as in prefill_1000. In `spec`, "
        "behind_7000 asks after a chat of that many tokens, and about_7000 asks about that chat. "
        "json_t0 asks for short JSON under a schema. With chat in place of the temperature, as in foreign_chat, "
        "requests sample as dspark's own chats do. agent_2000_300 reads 2000 tokens of source code and writes 300."
    ),
]


Prompts = Annotated[
    PromptSet,
    typer.Option(
        help="The prompts: 'self' are held out from the drafter's corpus, 'people' are chat questions, 'code' ask for "
        "new code, 'edit' ask to change a given text, 'foreign' are in Chinese and Hindi, and 'thoughts' let the model "
        "reason."
    ),
]


def repetitions_option(help_text: str, minimum: int = 1) -> OptionInfo:
    """Return the option `--turns`, which also has the name `--repetitions` that the other benchmarks use."""
    option: OptionInfo = typer.Option("--turns", "--repetitions", min=minimum, help=help_text)
    return option


AdaptiveDepth = Annotated[
    bool,
    typer.Option(
        "--adaptive-depth/--fixed-depth",
        help="Choose the number of drafts as `dspark serve` does, or always draft the maximum.",
    ),
]


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def split_options(text: str, option: str) -> list[str]:
    """Split the value of an `option` that passes options on to a server. Raises UserError."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise UserError(f"{option} {text!r}: {error}: write the options as for a shell") from None
