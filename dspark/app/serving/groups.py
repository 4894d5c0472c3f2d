"""Runs a process as one rank of a tensor-parallel or pipeline-parallel group.

The group computes either a verifier's target or a worker's drafter. Rank 0 of a verifier is in `placed_ranks`.
`place` holds this process's rank and the group's size.

When ranks join, they compare *facts*: the settings and digests that must be equal on all of them. A difference is
reported by its name, and no rank loads the model. A fact holds an option's resolved value, since defaults differ
between machines. Instruction sets and threads may differ, and so may whatever changes only the last bits of drafts.
"""

import hashlib
from copy import replace
from typing import TYPE_CHECKING, cast

from dspark import __version__
from dspark.app.options import binding
from dspark.app.serving import model_setup, process_setup, worker_setup
from dspark.app.serving.placement import RankPlacement
from dspark.errors import UserError
from dspark.models.engines import arithmetic
from dspark.models.engines.engine import CUDA, TORCH
from dspark.process.hardware import device_health
from dspark.process.installation import packages
from dspark.startup.request import AUTO
from dspark.startup.settings import LinkOptions, ModelOptions

if TYPE_CHECKING:
    from dspark.app.serving.rank_process import RankProcess
    from dspark.models.engines.engine import ModelEngine
    from dspark.models.engines.on_cuda.engine import CudaEngine
    from dspark.models.engines.packed.engine import PackedEngine
    from dspark_workers.server import WorkerSettings

_ARITHMETIC = "the version of dspark's arithmetic"
_KV_CACHE_FORMAT = "the KV cache's format"
_SUPPRESSED_TOKENS = "--target (digest of its suppressed tokens)"
_TORCH_VERSION = "torch's version"
_REMEDIES = {
    _ARITHMETIC: "install the same commit on all nodes",
    _KV_CACHE_FORMAT: "give all nodes the same --kv-cache-dtype. The default is int16 only without --cache-type-k and "
    "--cache-type-v",
    _SUPPRESSED_TOKENS: "give all nodes the same files of the model, including generation_config.json",
}


def _rank_process(
    place: RankPlacement, options: ModelOptions, link: LinkOptions, command: list[str], facts: dict[str, str]
) -> RankProcess:
    """Describe this rank, with `facts` plus the facts that verifiers and workers both compare. Raises UserError."""
    from dspark.app.serving.rank_process import RankProcess
    from dspark.native import step_library
    from dspark_proto.transports import TransportError
    from dspark_proto.transports.security import read_secret

    device_health.check_device(options.device)
    try:
        secret = read_secret(link.secret_file) if link.secret_file else b""
    except TransportError as error:
        raise UserError(f"--secret-file {error}") from None
    dtype = process_setup.resolve_dtype(options)
    common_facts = {
        "dspark's version": __version__,
        "the role": command[0],
        "--pipeline-parallel-size": str(place.options.pipeline_parallel_size),
        "--tensor-parallel-size": str(1 if place.is_pipeline else place.size),
        "--distributed-backend": place.options.distributed_backend.value,
        "--step-deadline-s": f"{place.options.step_deadline_s:g}",
        "--device": options.device.partition(":")[0],
        "--dtype": dtype,
    }
    if options.device == "cpu" and dtype != "bf16":
        common_facts["the compiled library"] = "none" if step_library.library() is None else "one"
    if not dtype.startswith("packed"):
        common_facts[_TORCH_VERSION] = packages.torch_version() or "none"
    return RankProcess(place, command, options.device, common_facts | facts, secret, _REMEDIES, link.private_network)


def _digest(config: object) -> str:
    return hashlib.sha256(repr(config).encode()).hexdigest()[:16]


def run_worker(place: RankPlacement, link: LinkOptions, settings: WorkerSettings) -> None:
    """Run a worker, or one rank of a sharded worker, until it is stopped. Raises GroupBrokenError."""
    if place.size == 1:
        worker_setup.serve_drafts(settings)
        return
    from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
    from dspark.drafters.draft_model import ModelSpec
    from dspark.drafters.mtp import kind as mtp
    from dspark.models.engines.shares import check_ranks
    from dspark.targets.identity import tokenizer_hash
    from dspark_workers.server import find_drafter, follow, plan_drafter

    source, drafter_kind, drafter_spec, load_settings = find_drafter(settings)
    if drafter_kind is mtp:
        raise UserError(mtp.ONE_RANK)
    if isinstance(drafter_spec, ModelSpec):
        # This raises if no backend can shard the draft model.
        drafter_spec.engine(replace(load_settings.options, ranks=place.size))
    drafter_sizes = drafter_kind.sizes(drafter_spec.location)
    identity = drafter_spec.compatibility(source, tokenizer_hash(source.tokenizer()))
    check_ranks(drafter_sizes, place.size)
    options = settings.model

    if options.max_context is AUTO:
        # Ranks that are started separately must choose the same context, so they plan from their total memory.
        device_count = place.device_count(options.device)
        plan = plan_drafter(
            drafter_spec, load_settings, chooses_context=True, device_count=device_count, total=not place.owns_group
        )
        options = replace(options, max_context=plan.shape.max_context)
        settings = replace(settings, model=options)
    drafter_digest = (
        drafter_spec.weights_digest(source.digest_whole_files) if isinstance(drafter_spec, CheckpointSpec) else None
    )
    facts = {
        "--target (digest of its weights)": identity.target_identity,
        "--drafter (digest of its weights)": drafter_digest or identity.draft_identity,
        "--drafter (digest of its config)": _digest(drafter_sizes),
        "--engine": options.engine,
        "--max-context": str(options.max_context),
        "--draft-block-size": str(load_settings.block_size),
        "--draft-reach": str(drafter_spec.draft_window or 0),
    }
    del source  # it holds the target's vocabulary
    arguments = [
        *binding.arguments(process_setup.pin_runtime(options), without=ModelOptions.TARGET_ONLY),
        "--drafter",
        drafter_spec.location.as_posix(),
    ]
    drafting = settings.drafting
    arguments += ["--draft-block-size", str(drafting.draft_block_size)] if drafting.draft_block_size else []
    arguments += ["--draft-reach", str(drafting.draft_reach)] if drafting.draft_reach is not None else []
    with _rank_process(place, options, link, ["worker", *arguments], facts).joined() as group:
        if place.rank == 0:
            worker_setup.serve_drafts(replace(settings, group=group))
        else:
            follow(replace(settings, group=group))


def verifier_process(
    place: RankPlacement, options: ModelOptions, engine: ModelEngine, link: LinkOptions
) -> RankProcess:
    """Describe a verifier's rank, with the facts that its group compares."""
    source = engine.source
    facts = {
        "--target (digest of its weights)": source.weights_digest(),
        "--target (digest of its config)": _digest(source.config),
        _SUPPRESSED_TOKENS: _digest(sorted(source.suppressed_ids())),  # each rank masks its own part of the logits
        _ARITHMETIC: ".".join(map(str, arithmetic.ALL_VERSIONS)),
        "--engine": engine.name,
        "--quantization": options.quantization,
        _KV_CACHE_FORMAT: engine.kv_cache_format,
        "--rank-exchange": place.options.rank_exchange.value,
        "--tp-sampler": place.options.tp_sampler.value,
    }
    if engine.name in (
        CUDA,
        TORCH,
    ):  # torch also takes what the packed engine declines, whatever --dtype says
        facts[_TORCH_VERSION] = packages.torch_version() or "none"
    if place.is_pipeline:  # it sizes the ring buffers of sliding windows
        facts["the longest image span (--image-max-tokens)"] = str(engine.description.max_image_span_tokens)
    omitted_options = set(ModelOptions.DRAFT_ONLY)
    if options.kv_cache_dtype == "auto":
        # Passing these options would give the other ranks fp16 instead of rank 0's default.
        omitted_options.update(ModelOptions.KV_CACHE_TYPES)
    arguments = binding.arguments(process_setup.pin_runtime(options), without=omitted_options)
    return _rank_process(place, options, link, ["spark", *arguments], facts)


def follow_verifier(place: RankPlacement, options: ModelOptions, link: LinkOptions) -> None:
    """Run a verifier's rank above 0 until rank 0 stops. Raises GroupBrokenError."""
    options = place.options_for_rank(options)
    process_setup.prepare(options)
    from dspark_spark.ranks import group_target
    from dspark_spark.stages import follower

    engine = model_setup.open_engine(options, place)
    with verifier_process(place, options, engine, link).joined() as group:
        if place.is_pipeline:
            follower.follow(group, cast("PackedEngine", engine), local_size=place.local_size, reloads_weights=True)
        elif engine.name == CUDA:
            from dspark_spark.cuda_runner import rank_follower

            rank_follower.follow(group, cast("CudaEngine", engine))
        else:
            group_target.follow(
                group, engine.source.config, place.options.tp_sampler, engine.load, reloading_engine=engine
            )
