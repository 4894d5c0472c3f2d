"""Describes a multi-model server's models without loading them: their entries (*cards*) in /v1/models, and /props.

That server starts a child `ModelServer` for each loaded model, and `ModelPool` tracks them. An
`OfferedModel` is a model as it was found on disk. A *section* is a model's entry in the --config file.

Invariant: what a model's server has said about itself is repeated only while that model's files are unchanged.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import msgspec
import typer

from dspark.app.instances import served_models
from dspark.app.multi_model.model_server import ModelServer
from dspark.app.multi_model.offered_model import OfferedModel
from dspark.app.multi_model.pool import ModelPool, PooledModel
from dspark.app.options import binding
from dspark.startup.layout import PREFERRED_CONTEXT_TOKENS
from dspark.startup.model_summary import DEFAULT_EMBEDDING_CONTEXT_TOKENS
from dspark.startup.settings import common
from dspark_spark.http.service import ENCODER_ARCHITECTURES


@dataclass(frozen=True, slots=True)
class FixedContexts:
    """The values of --max-context, in tokens. With 0, the memory planner chooses."""

    default_tokens: int = 0
    tokens_by_section: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def read(cls, context: typer.Context) -> FixedContexts:
        """Read the values from the running `dspark serve`, whose command line overrides the --config sections."""
        source = context.get_parameter_source("max_context")
        is_on_command_line = source is not None and source.name == "COMMANDLINE"
        sections = {} if is_on_command_line else context.meta.get(binding.MODEL_SECTIONS, {})
        context_texts = {
            name: binding.file_defaults(context, section).get("max_context") for name, section in sections.items()
        }
        parse = common.SERVED_CONTEXT_OPTION.parser
        return cls(context.params["max_context"], {name: parse(text) for name, text in context_texts.items() if text})

    def find_tokens(self, model: OfferedModel) -> int:
        """Return the --max-context that applies to a model, or 0."""
        section_name = model.section.name if model.section else ""
        return self.tokens_by_section.get(section_name, self.default_tokens)


@dataclass(slots=True)
class _LastLoad:
    """What a model's server reported about itself when the model was last loaded."""

    model: OfferedModel
    card: Mapping[str, Any]
    answers: Mapping[str, bytes]
    """The bodies of its answers to /props and /tokenizer_info, by path."""


class ModelCards:
    """The descriptions of all models. Only the event loop may use them."""

    def __init__(self, pool: ModelPool, fixed_contexts: FixedContexts) -> None:
        self._pool = pool
        self._fixed_contexts = fixed_contexts
        self._created = int(time.time())
        self._last_loads: dict[str, _LastLoad] = {}
        self._unrequested_cards: dict[str, tuple[OfferedModel, list[msgspec.Raw]]] = {}
        """The encoded cards of the models that no request has named. There may be hundreds, and clients poll them."""

    def remember(self, server: ModelServer) -> None:
        """Note what a model that has just been loaded says about itself."""
        self._last_loads[server.model.name] = _LastLoad(server.model, server.card, server.descriptions)

    def recall_answer(self, model: OfferedModel, path: str) -> bytes | None:
        """Return what this version of a model has answered on a path, or None. A failed model has no answers."""
        last_load = self._last_loads.get(model.name)
        if last_load is None or last_load.model != model or self._pool.models[model.name].error:
            return None
        return last_load.answers.get(path)

    def describe(self, model: OfferedModel) -> dict[str, object]:
        pooled = self._pool.models.get(model.name) or PooledModel(model)
        server = pooled.ready_server
        # A language model's file may have been replaced by an embedding model, or the reverse. Clients choose their
        # route by the card, and only a request on the new kind's routes reloads the model.
        is_same_kind = server and server.model.kind is model.kind
        return {
            **(server.card if server and is_same_kind else self._describe_unloaded(model)),
            "id": model.name,
            "object": "model",
            "created": self._created,
            "owned_by": "dspark",
            "type": "model",
            "display_name": model.name,
            "created_at": datetime.fromtimestamp(self._created, UTC),
            "lifecycle": "active",
            "root": model.name,
            "aliases": model.names[1:],
            "status": {**describe_status(pooled), "error": pooled.error},
            served_models.PATH_DIGEST_FIELD: model.path_digest,
        }

    def list_cards(self, models: Sequence[OfferedModel]) -> list[msgspec.Raw]:
        """Return a card for each name of these models, with a model's aliases after its main name."""
        cards = []
        for model in models:
            if model.name in self._pool.models:
                cards += self._encode(model)
                continue
            cached_model, model_cards = self._unrequested_cards.get(model.name, (None, []))
            if cached_model is not model:
                model_cards = self._encode(model)
                self._unrequested_cards[model.name] = model, model_cards
            cards += model_cards
        return cards

    def _encode(self, model: OfferedModel) -> list[msgspec.Raw]:
        card = self.describe(model)
        named_cards = (card | {"id": name, "display_name": name} for name in dict.fromkeys(model.names))
        return [msgspec.Raw(msgspec.json.encode(named_card)) for named_card in named_cards]

    def _describe_unloaded(self, model: OfferedModel) -> Mapping[str, Any]:
        last_load = self._last_loads.get(model.name)
        if last_load and (last_load.model.path, last_load.model.summary) == (model.path, model.summary):
            return last_load.card
        # Without --max-context, other models are evicted until this length fits, so the real context may be longer.
        supported_tokens = model.summary.max_context_tokens or 0
        is_embedding_model = model.summary.is_embedding_model
        default_tokens = DEFAULT_EMBEDDING_CONTEXT_TOKENS if is_embedding_model else PREFERRED_CONTEXT_TOKENS
        tokens = self._fixed_contexts.find_tokens(model) or min(supported_tokens, default_tokens)
        tokens = min(tokens, supported_tokens or tokens)
        lengths = {"max_model_len": tokens, "context_length": tokens, "meta": {"n_ctx": tokens}} if tokens else {}
        return {**lengths, "architecture": ENCODER_ARCHITECTURES[model.kind]} if is_embedding_model else lengths


def describe_status(model: PooledModel) -> dict[str, object]:
    """Return the `status` that /v1/models and /ready report."""
    return {
        "value": model.state,
        "failed": model.error is not None,
        "running": len(model.running),
        "waiting": len(model.waiting),
        "loads": model.load_count,
    }
