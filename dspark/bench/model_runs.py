"""Scores one text with a user's model on one engine and instruction set, and times it. `model_checks` judges that.

The engines are torch, llama.cpp, and dspark's CPU engine, which is called *packed*. `prepare` and `measure` each need a
new process, because they fix its instruction set and its threads.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from functools import partial
from itertools import islice
from statistics import median
from typing import Any, cast

import numpy as np

from dspark.app.serving import cores, model_setup, process_setup
from dspark.bench.isolation import log_from_child
from dspark.bench.report import milliseconds, repeat_for
from dspark.bench.text_scoring import OWN_TEXT, predictions
from dspark.errors import UserError
from dspark.models.engines import register
from dspark.models.engines.engine import LLAMA, ModelEngine
from dspark.models.engines.llama_cpp import library, llama_install
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Segment, Target
from dspark.models.text.chat_template import ChatTemplateError
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.native import step_library
from dspark.process.installation import packages
from dspark.process.memory.host_memory import free_bytes
from dspark.startup.settings import ModelOptions
from dspark.targets.source import open_target

PLAIN = "plain"
"""The instruction set of the portable C kernels, which are many times slower than the others."""
SCORED_TOKENS = 1024
TOKEN_BUCKETS = 1024
"""Whole distributions would take gigabytes, so each is summed into this many buckets, by token id modulo the count.

Merging tokens can only lower a KL divergence, and hardly does so while the likely tokens fall into different buckets.
"""
_TIMED_PREFILL_TOKENS = 128
_TIMED_DECODE_TOKENS = 8
_MAX_MEMORY_SHARE = 0.8
"""The share of the free memory that weights may take. The rest is for loading, logits and the user's other programs."""
_QUESTION = {"role": "user", "content": "Write a few short pieces of prose on different subjects."}


@dataclass(frozen=True, slots=True)
class PreparedModel:
    """A downloaded model, with the tokens that every engine gets."""

    target: str
    sizes: str
    """A phrase with its weights' size, its layers and its width, which stands for the model's name in a report."""
    vocab_size: int
    has_chat_template: bool
    prompt_ids: Sequence[int]
    text_ids: Sequence[int]
    """The scored tokens, which follow the prompt."""
    obstacles: dict[str, str | None]
    """The reason why each engine cannot run the model, if there is one, in words that hold nothing private."""


@dataclass(frozen=True, slots=True)
class RopeChange:
    """A deliberate change to a model's RoPE. Its two layouts rotate either adjacent elements or a head's halves."""

    label: str
    base_factor: float = 1.0
    swaps_layout: bool = False


@dataclass(frozen=True, slots=True)
class MeasuredBackend:
    """An engine with an instruction set for dspark's kernels, which torch also uses for its products."""

    engine: str
    instructions: str

    def __str__(self) -> str:
        return f"packed ({self.instructions})" if self.engine == "packed" else self.engine


@dataclass(frozen=True, slots=True)
class BackendSpeed:
    prefill_tokens_per_s: float
    decode_tokens_per_s: float


@dataclass(frozen=True, slots=True)
class BackendMeasurement:
    """A backend's predictions of the text. `distributions` is [scored tokens, `TOKEN_BUCKETS`]."""

    perplexity: float
    mean_log_rank: float
    """The mean logarithm of the right token's rank. Unlike the perplexity, it does not depend on confidence."""
    distributions: list[list[float]]
    speed: BackendSpeed | None = None


def describe_sizes(engine: ModelEngine) -> str:
    model = engine.description
    return f"{engine.weight_bytes() / 1e9:.2f} GB of weights in {model.layers} layers of width {model.hidden_size}"


def prepare(target: str) -> PreparedModel:
    """Download the model, tokenize the text, and ask each engine whether it can run. Raises UserError."""
    _configure_process(PLAIN)
    engine = model_setup.open_engine(ModelOptions(target))
    tokenizer = register.read_tokenizer(engine.source)
    max_context = engine.description.max_context
    prompt_ids = encode_prompt(tokenizer)[: max_context // 2]
    scored_tokens = min(SCORED_TOKENS, max_context - len(prompt_ids))
    return PreparedModel(
        target=target,
        sizes=describe_sizes(engine),
        vocab_size=engine.description.vocab_size,
        has_chat_template=tokenizer.has_chat_template,
        prompt_ids=prompt_ids,
        text_ids=tokenizer.encode(OWN_TEXT.read_text("utf-8"))[:scored_tokens],
        obstacles={name: _find_obstacle(engine.source, name) for name in register.ENGINES},
    )


def encode_prompt(tokenizer: ChatTokenizer) -> list[int]:
    """Return the tokens that make the text an assistant's answer, or that begin a document if there is no template.

    Healthy chat models such as Gemma 4 and gpt-oss can have a huge perplexity on any text outside their own turn.
    """
    try:
        prompt = tokenizer.apply_chat_template([_QUESTION], enable_thinking=False)
    except ChatTemplateError:
        return tokenizer.encode("Short pieces of prose\n\n", add_special=True)
    with suppress(ChatTemplateError):
        # A finished turn shows what the model itself writes before an answer, such as the name of gpt-oss's channel.
        placeholder = "The scored text."
        messages = [_QUESTION, {"role": "assistant", "content": placeholder}]
        chat = tokenizer.apply_chat_template(messages, add_generation_prompt=False, enable_thinking=False)
        before_answer = chat.rpartition(placeholder)[0].rstrip(" ")
        if before_answer.startswith(prompt):
            prompt = before_answer
    return tokenizer.encode(prompt)


def _find_obstacle(source: TargetSource, engine_name: str) -> str | None:
    if engine_name == "torch" and not packages.has("torch"):
        return "torch is not installed"
    if engine_name == LLAMA and source.path.is_dir():
        return "llama.cpp reads only GGUF files"
    if engine_name == LLAMA and (reason := library.obstacle()):
        return f"{reason}: run `dspark install llama`" if llama_install.is_missing() else reason
    try:
        weight_bytes = _choose_engine(source, engine_name).weight_bytes()
    except UserError as error:
        log_from_child(str(error))
        return "the engine refuses this model, for a reason that the terminal shows"
    if weight_bytes > _MAX_MEMORY_SHARE * free_bytes():
        return f"too little memory is free for {weight_bytes / 1e9:.1f} GB of weights"
    return None


def measure(
    model: PreparedModel, backend: MeasuredBackend, timing_s: float = 0.0, rope_change: RopeChange | None = None
) -> BackendMeasurement:
    """Load the model, score the text, and then time passes unless `timing_s` is 0. Raises UserError."""
    _configure_process(backend.instructions)
    source = open_target(model.target)
    if rope_change:
        source = cast(TargetSource, _SourceWithOtherRope(source, rope_change))
    token_ids = [*model.prompt_ids, *model.text_ids]
    loaded_model = _choose_engine(source, backend.engine).load(len(token_ids))
    buckets = np.arange(model.vocab_size) % TOKEN_BUCKETS
    losses = []
    ranks = []
    distributions = []
    all_predictions = predictions(loaded_model, token_ids, window=len(token_ids))
    for log_p, token in islice(all_predictions, len(model.prompt_ids) - 1, None):  # skips the prompt's tokens
        losses.append(-log_p[token])
        ranks.append(1 + np.count_nonzero(log_p > log_p[token]))
        distributions.append(np.bincount(buckets, weights=np.exp(log_p)).tolist())
    speed = _time_passes(loaded_model, model.text_ids, timing_s) if timing_s else None
    return BackendMeasurement(float(np.exp(np.mean(losses))), float(np.log(ranks).mean()), distributions, speed)


def _configure_process(instructions: str) -> None:
    """Set up threads as a server does, and hide all other instruction sets, so that not even their self-test runs."""
    cores.prepare(cores.choose())
    step_library.usable_instructions = lambda: (instructions,)


def _choose_engine(source: TargetSource, name: str) -> ModelEngine:
    """Return this engine on the CPU. torch computes in fp32, since the rounding of bf16 would blur the comparison."""
    options = ModelOptions(source.name, engine=name, dtype="fp32" if name == "torch" else "auto", n_gpu_layers=0)
    return register.choose(source, process_setup.engine_options(options))


def _time_passes(model: Target, ids: Sequence[int], seconds: float) -> BackendSpeed:
    """Time a prefill and the decode steps after it. Each repetition starts at 0, since not every model rolls back."""
    ids = ids[: _TIMED_PREFILL_TOKENS + _TIMED_DECODE_TOKENS]
    prefill_tokens = max(1, len(ids) - _TIMED_DECODE_TOKENS)
    prefill = Segment(0, 0, ids[:prefill_tokens], rollback_floor=prefill_tokens)
    steps = [Segment(0, position, [ids[position]]) for position in range(prefill_tokens, len(ids))]
    cache = model.new_cache(1, len(ids))
    prefill_ms = []
    decode_ms = []
    for _ in repeat_for(seconds):
        prefill_ms.append(milliseconds(partial(model.forward, cache, [prefill], logit_rows=[prefill_tokens - 1])))
        decode_ms += [milliseconds(partial(model.forward, cache, [step])) for step in steps]
    return BackendSpeed(1000 * prefill_tokens / median(prefill_ms), 1000 / median(decode_ms))


class _SourceWithOtherRope:
    """A wrapper that applies a `RopeChange`, and delegates everything else to the source."""

    def __init__(self, source: TargetSource, change: RopeChange) -> None:
        self._source = source
        self._swaps_layout = change.swaps_layout
        self.config = replace(source.config, rope_theta=source.config.rope_theta * change.base_factor)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        for name, tensor in self._source.stored(only):
            yield name, replace(tensor, paired=not tensor.paired) if self._swaps_layout else tensor
