"""Chooses the prompts and the length limits for a training run's *corpus*: the target's answers that a drafter learns.

The prompts come from the user's file or are model-written. Either source is a `Scripts`, which yields the requests of
each conversation. The *window* is the number of context tokens that the drafter attends to.

A limit's default depends on the model and the prompts. A resumed run keeps the limit that it began with,
so that a release with other defaults continues the same corpus.
"""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import replace
from typing import Any

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.errors import UserError
from dspark.models.files.target_source import TargetSource
from dspark.targets.generation_config import AUTO, generation_config
from dspark.training import prompt_file
from dspark.training.corpus import CorpusSettings, stored_digest, stored_settings
from dspark.training.instructions import ModelWritten
from dspark.training.options import TrainOptions
from dspark.training.scripts import Scripts
from dspark.training.served_answers import ServedChats
from dspark.training.topics import nouns
from dspark_spark.requests.defaults import read_defaults

MODEL_WRITTEN_PROMPT_TOKENS = 1024
FILE_PROMPT_TOKENS = 32_768
MODEL_WRITTEN_ANSWER_TOKENS = 192
"""Many short answers on different subjects teach more than a few long answers."""
FILE_ANSWER_TOKENS = 1024
REASONING_ANSWER_TOKENS = 4096
NEW_WINDOW_TOKENS = 1024
"""The largest draft context window of a new drafter. A step's time and memory grow with it."""
MAX_WINDOW_TOKENS = 4096
"""The largest window in which the trainer can run a drafter."""
_PENALTY_NAMES = ("repetition_penalty", "presence_penalty", "frequency_penalty")
_LIMIT_NAMES = ("max_new_tokens", "max_tokens")


def plan_corpus(
    options: TrainOptions,
    source: TargetSource,
    drafter: DrafterConfig,
    report_progress: Callable[[int, int], None],
) -> tuple[CorpusSettings, Scripts]:
    """Return the corpus's settings and scripts. Raises UserError.

    `report_progress` is called with the number of prompts read so far, and their total number.
    """
    tokenizer = source.tokenizer()
    directory = options.output / "corpus"
    stored_fields = stored_settings(directory)
    template_kwargs = _choose_template_kwargs(options, stored_fields)
    generation_defaults = _choose_generation_defaults(options, stored_fields)
    chats = ServedChats(tokenizer, source.config, template_kwargs, generation_defaults)
    default_prompt_tokens = MODEL_WRITTEN_PROMPT_TOKENS if options.prompts is None else FILE_PROMPT_TOKENS
    settings = CorpusSettings(
        tap_layers=drafter.target_layer_ids,
        rows=options.rows,
        max_prompt=options.max_prompt or stored_fields.get("max_prompt", default_prompt_tokens),
        max_answer=options.max_answer or stored_fields.get("max_answer", _default_answer_tokens(options, chats)),
        seed=options.seed,
        answer_temperatures=((0.0, options.greedy_share), (1.0, 1 - options.greedy_share)),
        window_tokens=stored_fields.get("window_tokens") if stored_fields else _window_tokens(options, drafter),
        template_kwargs=template_kwargs,
        generation_config=generation_defaults,
    )
    # A run of an earlier release has no window, and needs a window if the user has raised its limits.
    if settings.window_tokens is None and settings.longest_text(source.config) > MAX_WINDOW_TOKENS:
        settings = replace(settings, window_tokens=MAX_WINDOW_TOKENS)
    max_prompt_tokens = settings.longest_prompt(source.config)
    if options.prompts is None:
        return settings, ModelWritten(nouns(tokenizer.decode([token]) for token in range(source.config.vocab_size)))
    digest = stored_digest(directory)
    if digest and not digest.startswith(prompt_file.DIGEST_PREFIX):
        file = prompt_file.read_as_in_0_8(options.prompts, tokenizer, max_prompt_tokens, options.seed)
    else:
        file = prompt_file.read_prompt_file(options.prompts, chats, max_prompt_tokens, options.seed, report_progress)
    needed_tokens = max(MODEL_WRITTEN_PROMPT_TOKENS, file.longest_prompt(settings.max_answer))
    return replace(settings, needed_prompt=needed_tokens), file


def _choose_template_kwargs(options: TrainOptions, stored_fields: Mapping[str, Any]) -> str:
    """Return the chat template's kwargs, which a resumed run keeps. Raises UserError if the user gives others."""
    requested_kwargs = options.default_chat_template_kwargs
    if not stored_fields:
        return requested_kwargs
    original_kwargs = str(stored_fields.get("template_kwargs", "{}"))
    if json.loads(requested_kwargs) not in ({}, json.loads(original_kwargs)):
        raise UserError(
            f"{options.output} was begun with --default-chat-template-kwargs {original_kwargs}: leave the option out, "
            f"or use another --output with --initial {options.output / 'checkpoint'}"
        )
    return original_kwargs


def _choose_generation_defaults(options: TrainOptions, stored_fields: Mapping[str, Any]) -> dict[str, object]:
    """Return the target's default penalties and length limit, which a resumed run keeps. `--max-answer` wins."""
    config = stored_fields.get("generation_config", {}) if stored_fields else generation_config(AUTO, options.target)
    defaults: dict[str, object] = {}
    for name in _PENALTY_NAMES if options.max_answer else (*_PENALTY_NAMES, *_LIMIT_NAMES):
        with suppress(KeyError, UserError):  # no server runs with an invalid default either
            read_defaults({name: config[name]}, name)
            defaults[name] = config[name]
    return defaults


def _default_answer_tokens(options: TrainOptions, chats: ServedChats) -> int:
    if chats.can_reason:
        return REASONING_ANSWER_TOKENS
    return MODEL_WRITTEN_ANSWER_TOKENS if options.prompts is None else FILE_ANSWER_TOKENS


def _window_tokens(options: TrainOptions, drafter: DrafterConfig) -> int:
    """Return the window to train in. An existing drafter keeps its window, up to `MAX_WINDOW_TOKENS`."""
    if options.initial is None and options.initial_target is None:
        return NEW_WINDOW_TOKENS
    return min(drafter.reach or MAX_WINDOW_TOKENS, MAX_WINDOW_TOKENS)
