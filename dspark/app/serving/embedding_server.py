"""Plans, loads and serves an embedding model or a reranker (cross-encoder), in one process and without a drafter.

`dspark serve` first treats every model as a language model, and imports this module only after `EmbeddingModelError`.
"""

from copy import replace

import numpy as np

from dspark.app import interrupts
from dspark.app.console import say
from dspark.app.instances import loaded_model, registry
from dspark.app.serving import endpoints, process_setup
from dspark.app.serving.placement import RankPlacement
from dspark.errors import CommandFailedExit, DeviceFailedError, HungError, UserError, describe_error
from dspark.models.engines import register
from dspark.models.engines.embedding import MAX_PASS_INPUTS, EmbeddingModel
from dspark.models.text.pairs import TokenSequence
from dspark.process.memory import garbage, host_memory
from dspark.process.output import logs
from dspark.startup.model_summary import DEFAULT_EMBEDDING_CONTEXT_TOKENS
from dspark.startup.request import given_or
from dspark.startup.settings import ModelOptions
from dspark.targets.identification import identify_files
from dspark.targets.source import locate
from dspark_spark.engine.embedding_engine import Embedder, EmbeddingEngine
from dspark_spark.http.embeddings.routes import build_app
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.requests.defaults import SamplingDefaults

PROCESS_BYTES = 192 << 20
"""An estimate of the RAM for the interpreter, the libraries and the tokenizer."""
LAST_PASS_S = 2.0
"""How long the shutdown waits for a running forward pass, whose requests have already ended."""


class EmbeddingServer:
    """An embedding model that is starting. The constructor downloads it, and makes all checks that need no weights.

    `unsupported_option` names a given option that needs other machines, and is refused. Every method raises UserError.
    """

    def __init__(self, options: ModelOptions, place: RankPlacement, unsupported_option: str | None = None) -> None:
        self._options = options
        self._located_model = locate(options.target, options.digest_whole_files)
        obstacle = "--rpc" if options.rpc else unsupported_option
        if place.size > 1:
            obstacle = "ranks or pipeline stages"
        if obstacle:
            raise UserError(
                f"{options.target} is an embedding model, which runs in one process: serve it without {obstacle}"
            )
        with self._located_model.files.naming_repository_in_errors():  # so that an error names the repository
            ram_bytes = self.plan().ram_bytes
        if ram_bytes > host_memory.free_bytes(steady=True):
            raise UserError(
                f"{options.target} needs about {ram_bytes / 1e9:,.1f} GB, which exceeds this machine's memory: "
                "take a smaller file, or a smaller --max-context"
            )
        self._located_model.download()
        self._tokenizer = self.plan().read_tokenizer()

    def plan(self) -> EmbeddingModel:
        """Choose the model's context length, and its devices by the VRAM that is free now."""
        max_context = given_or(self._options.max_context, DEFAULT_EMBEDDING_CONTEXT_TOKENS)
        options = process_setup.engine_options(self._options)
        return register.choose_embedding_model(self._located_model.source, options, max_context)

    def serve(self, endpoint: endpoints.BoundEndpoint, model: EmbeddingModel | None = None) -> None:
        """Load the model, by an earlier plan if one is given, and serve it until a signal.

        Raises HungError or DeviceFailedError after the engine has failed.
        """
        model = model or self.plan()
        registry.mark_embedding_server()
        loaded_model.record_for_this_server()
        self._announce(model)
        # This comes before the load, so that `kept_files.check` notices any overwrite from then on.
        identity = identify_files(model.source, pooling=model.pooling)
        embedder = _load(model)
        facts = _collect_facts(model, embedder) | identity.as_facts()
        name = endpoint.http.served_model_name[0] if endpoint.http.served_model_name else model.source.name
        model.source.close()
        metrics = ServerMetrics(num_speculative_tokens=0)
        engine = EmbeddingEngine(embedder, name, facts, metrics)
        engine.on_hang = endpoints.prepare_exit
        settings = endpoints.endpoint_settings(endpoint.http, SamplingDefaults(), facts)
        settings = endpoints.with_model_names(settings, endpoint, name)
        app = build_app(engine, self._tokenizer, metrics, settings, auto_truncate=self._options.auto_truncate)
        engine.start()
        try:
            with garbage.freeze_existing_objects():
                if endpoint.transport:
                    endpoint.transport(app, engine.is_alive, endpoint.begin_drain)
                else:
                    endpoints.listen(app, replace(endpoint, serves_embeddings=True), name, engine.is_alive)
        finally:
            with interrupts.ignored():
                _stop(engine)

    def _announce(self, model: EmbeddingModel) -> None:
        options = self._options
        for warning in model.list_warnings():
            say(f"warning: {warning}")
        threads = process_setup.resolve_threads(options)
        devices = " and ".join(gpu.name for gpu in model.gpus) or f"{threads} CPU thread{'' if threads == 1 else 's'}"
        name = self._located_model.name
        if model.is_cross_encoder:
            say(f"loading the reranker {name!r} ({model.engine_name} engine, {devices})")
        else:
            say(
                f"loading the embedding model {name!r} ({model.engine_name} engine, {model.pooling} pooling, {devices})"
            )
        input_limit_note = f"an input may have {model.max_context:,} tokens"
        if options.auto_truncate:
            input_limit_note += " before it is cut"
        if model.max_context < model.trained_context:
            input_limit_note += f", and --max-context allows up to {model.trained_context:,}"
        say(input_limit_note)


def _load(model: EmbeddingModel) -> Embedder:
    """Load the weights and run a first pass, so that a model that cannot be computed fails during the start."""
    embed = model.load()
    try:
        (vector,) = embed([TokenSequence(np.zeros(1, np.int32))])
    except (MemoryError, DeviceFailedError) as error:
        raise UserError(f"{model.source.path} gives no embeddings ({error}): take another model") from None
    if not np.isfinite(vector).all():
        raise UserError(f"{model.source.path} gives vectors that are not finite: fetch it again")
    return Embedder(
        embed=embed,
        dimensions=len(vector),
        max_context=model.max_context,
        pass_tokens=model.pass_tokens,
        max_pass_inputs=MAX_PASS_INPUTS,
        weight_bytes=model.weight_bytes,
        is_normalized=model.is_normalized,
        pair_format=model.read_pair_format(),
        score_activation=model.score_activation,
    )


def _collect_facts(model: EmbeddingModel, embedder: Embedder) -> dict[str, object]:
    """Return the engine's facts for /ready and /version."""
    return {
        "task": "score" if model.is_cross_encoder else "embed",
        "engine": model.engine_name,
        "kernels": model.kernels,
        "device": ", ".join(gpu.name for gpu in model.gpus) or "cpu",
        "target_identity": model.source.identity(),
        "pooling": model.pooling,
        "dimensions": embedder.dimensions,
        "max_context": model.max_context,
    }


def _stop(engine: EmbeddingEngine) -> None:
    """End the engine, and raise its failure if it has had one."""
    has_stopped = engine.stop(LAST_PASS_S)
    failure = engine.failure
    if not has_stopped:  # the interpreter's clean-up would free the weights under the running pass
        if isinstance(failure, HungError):
            logs.exit_at_once(f"{failure}: start the server again", HungError.EXIT_STATUS)
        logs.exit_at_once("stopped in the middle of a long input", 0)
    if isinstance(failure, HungError | DeviceFailedError):
        raise failure
    if failure is not None:
        raise CommandFailedExit(f"the engine failed, start it again: {describe_error(failure)}")
