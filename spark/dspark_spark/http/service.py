"""The routes that generate no text: model list, tokenizer, health, readiness, metrics and version.

/health says whether the process can ever answer, and /ready whether it can answer now. The docstrings of the structs
and the route handlers appear in the OpenAPI document.
"""

import time
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import ClassVar

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.chat.tools.template_adapter import TemplateAdapter
from dspark_spark.engine.api import AsyncEngine, EngineStatus
from dspark_spark.http import refusals
from dspark_spark.http.admission import ModelKind, check_model_name, explain_wrong_route, model_names, require_engine
from dspark_spark.http.body import ignored_headers, read_model
from dspark_spark.http.image_intake import ImageIntake
from dspark_spark.http.journal import find_journal
from dspark_spark.http.settings import ChatAdvice, EndpointSettings
from dspark_spark.monitoring import vllm_names
from dspark_spark.monitoring.metrics import CONTENT_TYPE, ServerMetrics
from dspark_spark.requests import preparation, router_protocol
from dspark_spark.requests.defaults import NAMES
from dspark_spark.requests.errors import ApiError, bad_request, json_response, unavailable
from dspark_spark.requests.prompts import Ids, check_ids, text_prompt
from dspark_spark.requests.schema import DetokenizeRequest, TokenizeRequest
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import ServingTokenizer, TextTokenizer, decode_with_special


class ModelMeta(msgspec.Struct):
    """The sizes of context and vocabulary, under llama.cpp's names."""

    n_ctx: int
    n_vocab: int


class Architecture(msgspec.Struct):
    """What the model reads and writes, as llama.cpp and OpenRouter list it."""

    input_modalities: list[str]
    output_modalities: list[str]


ENCODER_ARCHITECTURES = {
    ModelKind.EMBEDDING: Architecture(["text"], ["embeddings"]),
    ModelKind.CROSS_ENCODER: Architecture(["text"], ["rerank"]),
}


class ModelCard(msgspec.Struct, kw_only=True):
    """A name that is served; `root` is the model's own. Clients look for the context length under several names.

    The last four fields are those that Anthropic's clients require.
    """

    id: str
    object: str = "model"
    created: int
    owned_by: str = "dspark"
    root: str
    max_model_len: int
    context_length: int
    meta: ModelMeta
    architecture: Architecture
    type: str = "model"
    display_name: str
    created_at: datetime
    lifecycle: str = "active"


class ModelList(msgspec.Struct, kw_only=True):
    """All names that are served."""

    object: str = "list"
    data: list[ModelCard]
    has_more: bool = False


class Tokenized(msgspec.Struct):
    """A prompt as the model gets it."""

    count: int
    max_model_len: int
    tokens: Ids


class Detokenized(msgspec.Struct):
    """Text without special tokens."""

    prompt: str


class TokenizerInfo(msgspec.Struct):
    """What an evaluation harness needs to use the server's tokenizer as its own."""

    eos_token: str | None
    bos_token: str | None
    pad_token: str | None
    unk_token: str | None
    chat_template: str | None
    vocab_size: int
    model_max_length: int


class GenerationSettings(msgspec.Struct):
    """The context length of one request, and the sampling defaults."""

    n_ctx: int
    params: dict[str, float]


class Properties(msgspec.Struct, kw_only=True):
    """The answer of llama.cpp's /props. `model_path` has the model's name, since clients need not know its files."""

    default_generation_settings: GenerationSettings
    model_alias: str
    model_path: str
    chat_template: str
    modalities: dict[str, bool]
    build_info: str
    dspark_chat: ChatAdvice


@dataclass(frozen=True, slots=True)
class StatusRoutes(ABC):
    """The routes that a server has for any kind of model."""

    kind: ClassVar[ModelKind]
    engine: EngineStatus
    tokenizer: TextTokenizer
    metrics: ServerMetrics
    settings: EndpointSettings
    started: int = field(default_factory=lambda: int(time.time()), kw_only=True)

    async def models(self, request: Request) -> Response:
        """The model and its aliases."""
        names = model_names(self.engine, self.settings)
        return json_response(ModelList(data=[self._model_card(name) for name in names]))

    async def model(self, request: Request) -> Response:
        """One of the model's names."""
        name = check_model_name(self.engine, self.settings, request.path_params["model_id"])
        return json_response(self._model_card(name))

    async def health(self, request: Request) -> Response:
        """200 while the engine makes progress."""
        require_engine(self.engine, self.settings)
        return json_response({"status": "ok"})

    async def ready(self, request: Request) -> Response:
        """200 when a request would be served now; both answers describe the engine, unless an API key is missing."""
        # `dspark router` adds this replica's share of its queue for the metrics, and is told which model is served.
        router_fields: dict[str, object] = {}
        if find_journal(request.scope) and (queue := request.headers.get(router_protocol.QUEUE_HEADER.decode())):
            router_id, share = queue.split()
            self.metrics.waiting.set_router_share(router_id, float(share))
            folded_names = map(str.casefold, model_names(self.engine, self.settings))
            router_fields = {
                "model_spellings": sorted(self.settings.model_spellings.union(folded_names)),
                "is_language_model": self.kind is ModelKind.LANGUAGE,
                "cluster_target": self.settings.cluster_target,
                "identity_options": self.settings.identity_options,
                "started": self.started,
            }
        facts = self.engine.describe()
        try:
            require_engine(self.engine, self.settings)
            if outage := facts.get("outage"):
                raise unavailable(str(outage), "group_down", self.settings.retry_after_s)
        except ApiError as error:
            body = {"error": msgspec.to_builtins(error.body.error), "engine": facts}
            return json_response(body, error.status, error.headers)
        return json_response({"status": "ready", "engine": facts, **router_fields})

    async def render_metrics(self, request: Request) -> Response:
        """Counters and histograms in Prometheus's text format."""
        text = self.metrics.render()
        if self.settings.http.vllm_metrics:
            text += vllm_names.render(self.metrics, self.engine.model_name)
        return Response(text, headers={"content-type": CONTENT_TYPE})

    async def version(self, request: Request) -> Response:
        """Version, fingerprint, the model's identity, any format of tool calls, and facts of the engine."""
        return json_response(
            {
                "version": self.settings.version,
                "system_fingerprint": self.settings.current_fingerprint(),
                "model_identity": str(self.settings.identify_model()),
                **self._describe_formats(),
                "engine": self.engine.describe(),
            }
        )

    async def refuse(self, request: Request) -> Response:
        """Refuse a route that only other kinds of model have."""
        raise explain_wrong_route(request.scope["path"], self.engine.model_name, self.kind)

    def _model_card(self, name: str) -> ModelCard:
        engine = self.engine
        return ModelCard(
            id=name,
            display_name=name,
            created=self.started,
            created_at=datetime.fromtimestamp(self.started, UTC),
            root=engine.model_name,
            max_model_len=engine.max_context,
            context_length=engine.max_context,
            meta=ModelMeta(engine.max_context, self.tokenizer.vocab_size),
            architecture=self._describe_architecture(),
        )

    @abstractmethod
    def _describe_architecture(self) -> Architecture: ...

    def _describe_formats(self) -> dict[str, object]:
        """Return the further fields of /version."""
        return {}


@dataclass(frozen=True, slots=True)
class ServiceRoutes(StatusRoutes):
    """All routes of a language model that do not generate."""

    kind = ModelKind.LANGUAGE
    engine: AsyncEngine
    tokenizer: ServingTokenizer
    adapter: TemplateAdapter
    images: ImageIntake

    async def tokenize(self, request: Request) -> Response:
        """The token ids of a text or a conversation."""
        fields = await read_model(
            request, TokenizeRequest, self.settings.max_body_bytes, refusals.TOKENIZE, media=self.images.media
        )
        check_model_name(self.engine, self.settings, fields.model)
        ids, ignored_fields = await self._tokenize_request(request, fields)
        body = Tokenized(len(ids), self.engine.max_context, ids)
        return json_response(body, headers=await ignored_headers(fields, ignored_fields))

    async def detokenize(self, request: Request) -> Response:
        """The text of token ids."""
        fields = await read_model(request, DetokenizeRequest, self.settings.max_body_bytes)
        check_model_name(self.engine, self.settings, fields.model)
        text = await preparation.run(self._detokenize, fields)
        return json_response(Detokenized(text), headers=await ignored_headers(fields))

    async def tokenizer_info(self, request: Request) -> Response:
        """The tokenizer's named tokens and its chat template."""
        tokenizer = self.tokenizer
        named_tokens = {
            "eos_token": decode_with_special(tokenizer, tokenizer.eos_ids[:1]).decode("utf-8", "replace"),
            **tokenizer.named_tokens,
        }
        eos, bos, pad, unknown = (named_tokens.get(f"{name}_token") or None for name in ("eos", "bos", "pad", "unk"))
        template = tokenizer.template_source or None
        max_context = self.engine.max_context
        return json_response(TokenizerInfo(eos, bos, pad, unknown, template, tokenizer.vocab_size, max_context))

    async def props(self, request: Request) -> Response:
        """Describe the context length, the sampling defaults and the chat template as llama.cpp's server does."""
        defaults = {name: getattr(self.settings.defaults, name) for name in NAMES}
        defaults["repeat_penalty"] = defaults.pop("repetition_penalty")
        defaults["n_predict"] = defaults.pop("max_tokens") or -1
        properties = Properties(
            default_generation_settings=GenerationSettings(self.engine.max_context, defaults),
            model_alias=self.engine.model_name,
            model_path=self.engine.model_name,
            chat_template=self.tokenizer.template_source,
            modalities={"vision": self.images.takes_images, "audio": False},
            build_info=f"dspark {self.settings.version}",
            dspark_chat=self.settings.chat_advice,
        )
        return json_response(properties)

    def _describe_architecture(self) -> Architecture:
        return Architecture(["text", "image"] if self.images.takes_images else ["text"], ["text"])

    def _describe_formats(self) -> dict[str, object]:
        return {"tool_calls": {"format": self.adapter.call_format.name, "from_template": self.adapter.lists_tools}}

    def _detokenize(self, fields: DetokenizeRequest) -> str:
        ids = check_ids(self.tokenizer, fields.tokens, "tokens")
        if fields.skip_special_tokens:
            return self.tokenizer.decode_bytes(ids).decode("utf-8", "replace")
        return decode_with_special(self.tokenizer, ids).decode("utf-8", "replace")

    async def _tokenize_request(self, request: Request, fields: TokenizeRequest) -> tuple[Ids, list[str]]:
        """Return the token ids, and the paths of the parts and fields that have no effect on them."""
        if (fields.prompt is None) == (fields.messages is None):
            raise bad_request("prompt: give either prompt or messages", "prompt")
        max_context = self.engine.max_context
        if fields.messages is not None:
            conversation = await preparation.run_if_large(
                chat_conversation, fields, fields.messages, self.images.refusal
            )
            conversation = await self.images.prepare(request, conversation, fields.cache_salt)
            ids = await preparation.run(conversation.prompt, self.tokenizer, self.adapter, max_context)
            return ids, conversation.ignored(self.adapter)
        add_special = fields.add_special_tokens is not False
        limit = TextLimit(max_context, counts_only=True)
        return await preparation.run(text_prompt, self.tokenizer, fields.prompt or "", limit, add_special), []
