"""Declares the options of speculative decoding. `binding` turns each field into a flag and a --config key."""

import json
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Annotated, ClassVar

from typer import Option

from dspark.errors import UserError
from dspark.startup.settings import common


class RequestGroups(StrEnum):
    """The number of request groups that alternate between drafting and verification."""

    AUTO = "auto"
    ONE = "1"
    TWO = "2"

    @property
    def number(self) -> int | None:
        """The number of groups, or None for `auto`."""
        return None if self is RequestGroups.AUTO else int(self.value)


@dataclass(frozen=True, slots=True)
class DecodingOptions:
    """The verifier's side of speculative decoding."""

    TITLE: ClassVar[str] = "Speculation"

    speculative: common.Speculative = common.DEFAULT_SPECULATIVE
    draft_deadline_ms: Annotated[
        int,
        Option(
            min=1, max=600_000, help="How many milliseconds to wait for drafts before the target goes on without them."
        ),
    ] = 1000
    audit_rate: Annotated[
        float,
        Option(min=0, max=1, help="The share of draft tokens whose draw the verifier repeats, to check the worker."),
    ] = 1.0
    adaptive_depth: Annotated[
        bool,
        Option(
            "--adaptive-depth/--fixed-depth",
            help="Choose the number of drafts from past acceptance and measured times, and draft nothing where the "
            "target alone is faster. --fixed-depth always drafts num_speculative_tokens.",
        ),
    ] = True
    request_groups: Annotated[
        RequestGroups,
        Option(
            help="With 2, the worker drafts for one group of requests while the target verifies the other. 'auto' "
            "measures which is faster."
        ),
    ] = RequestGroups.AUTO


@dataclass(frozen=True, slots=True)
class SpeculativeShorthands:
    """The fields of --speculative-config that other engines have options for."""

    TITLE: ClassVar[str] = "Speculation"

    drafter: Annotated[
        str | None,
        Option(
            help="A DSpark checkpoint, a drafter's GGUF, a small draft model, or mtp:MODEL for a model's MTP head. It "
            "is short for `model` in --speculative-config."
        ),
    ] = None
    num_speculative_tokens: Annotated[
        int | None,
        Option(
            min=0,
            help="The most draft tokens of a round; 0 serves the target alone. It is short for the field of this name "
            "in --speculative-config.",
        ),
    ] = None
    spec_method: Annotated[
        str | None,
        Option(help="The drafting method, such as mtp or ngram. It is short for `method` in --speculative-config."),
    ] = None

    def merge_into(self, speculative: str) -> str:
        """Return the --speculative-config with these options added. Raises UserError where the two disagree."""
        shorthands = [
            ("--drafter", "model", self.drafter),
            ("--num-speculative-tokens", "num_speculative_tokens", self.num_speculative_tokens),
            ("--spec-method", "method", self.spec_method),
        ]
        given_shorthands = [(flag, name, value) for flag, name, value in shorthands if value is not None]
        if not given_shorthands:
            return speculative
        from dspark.startup.speculative import parse  # slow, and would delay the worker's early start

        fields = parse(speculative).model_dump(exclude_defaults=True)
        for flag, name, value in given_shorthands:
            if fields.setdefault(name, value) != value:
                raise UserError(f"{flag} {value}: --speculative-config has {name} {fields[name]}: keep one of them")
        return json.dumps(fields)


class WorkAhead(StrEnum):
    """Whether a worker drafts the next round while the target is still verifying the current round."""

    AUTO = "auto"
    ON = "on"
    OFF = "off"


@dataclass(frozen=True, slots=True)
class DraftingOptions:
    """The worker's side of speculative decoding. `serve` passes these options to its workers."""

    TITLE: ClassVar[str] = "Speculation"

    copy: common.PromptLookup = True
    work_ahead: Annotated[
        WorkAhead,
        Option(
            help="A draft model prepares the next round while the target verifies this one. 'auto' does so for "
            "verifiers on other machines, and for a target that is spread over several."
        ),
    ] = WorkAhead.AUTO
    stop_below: Annotated[
        float | None,
        Option(
            min=0,
            max=1,
            show_default="0.4; 0.55 with another tokenizer, 0.3 for an MTP head or with n-gram guesses, "
            "0 with --fixed-depth",
            help="A draft model or an MTP head stops drafting once the probability that all its drafts are "
            "accepted is below this.",
        ),
    ] = None
    draft_block_size: Annotated[
        int | None,
        Option(
            min=1,
            show_default="the drafter's own",
            help="The draft tokens of one block. DeepSeek-V4's drafter takes 5 to 7.",
        ),
    ] = None
    draft_shortlist: Annotated[
        int | None,
        Option(
            min=0,
            show_default="in a vocabulary of more than 65536: 32768 for an MTP head, and 65536 for a draft model "
            "where that pays",
            help="An MTP head or a draft model drafts from this many of the first token ids, the last ones, and those "
            "near the tokens of the request's recent text. 0 takes the whole vocabulary.",
        ),
    ] = None
    draft_reach: Annotated[
        int | None,
        Option(
            min=0,
            show_default="the drafter's own",
            help="The draft context window: the most tokens of a long text that the drafter reads; 0 reads all. "
            "Give the verifiers the same value as draft_reach in --speculative-config.",
        ),
    ] = None


@dataclass(frozen=True, slots=True)
class AnswerMemoryOptions:
    """The use of earlier answers as a source of drafts, in the verifier and in its workers."""

    TITLE: ClassVar[str] = "Speculation"

    remember_answers: Annotated[
        bool,
        Option(
            help="Draft from earlier answers of the same API key, `cache_salt` and verifier. Whoever shares those can "
            "test guesses at the answers of others, by how many drafts are accepted and how fast."
        ),
    ] = False
    answers_folder: Annotated[
        Path | None,
        Option(
            help="Remember answers across restarts, as readable tokens in this folder. The verifier needs a folder of "
            "its own, also for its workers to find their answers again."
        ),
    ] = None
