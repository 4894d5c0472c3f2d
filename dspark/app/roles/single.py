"""Starts a server of one model, in steps that the roles of `dspark serve` combine. `dspark spark` uses some too.

`request` is the parsed command line, and `request.place` is this process's rank.
"""

from contextlib import ExitStack, nullcontext, suppress
from copy import replace
from typing import TYPE_CHECKING

import typer

from dspark import system
from dspark.app import console
from dspark.app.installing import offer
from dspark.app.instances import head_start, lifetime, loaded_model
from dspark.app.roles import public
from dspark.app.roles.request import ServeRequest
from dspark.app.serving import (
    cores,
    default_pair,
    endpoints,
    late_drafter,
    link_keys,
    model_setup,
    pinned_names,
    process_setup,
    unused_gpu,
    worker_setup,
)
from dspark.app.serving.local_worker import QUICKEST_SCHEME
from dspark.app.serving.model_setup import ResolvedModel
from dspark.app.serving.placement import RankPlacement
from dspark.app.serving.verifier_setup import VerifierRunner
from dspark.errors import UserError
from dspark.models.config import EmbeddingModelError
from dspark.models.engines.engine import AUTO, CUDA
from dspark.models.files import kept_files
from dspark.process.health import progress
from dspark.startup.settings import (
    ComputeMode,
    DecodingOptions,
    DraftingOptions,
    HttpOptions,
    JoiningOptions,
    ModelOptions,
)
from dspark.startup.settings.common import DEFAULT_SPECULATIVE
from dspark.startup.settings.verifier import VerifierOptions
from dspark.startup.worker_origin import WorkerOrigin
from dspark_proto.transports.endpoint import PLAIN_IPC, completed

if TYPE_CHECKING:
    from dspark.app.pairing.paired_machines import PairedMachines
    from dspark.app.serving.embedding_server import EmbeddingServer
    from dspark.app.serving.split_server import PartSource
    from dspark.startup.described_target import DescribedTarget
    from dspark_spark.requests.defaults import SamplingDefaults


class ServerStartup:
    """A server that is starting. Its methods are the steps, in their order.

    The constructor reads the keys and binds the ports, so that a mistake shows before any download. A `transport`
    takes the place of the HTTP port, as the Python API's pipes do. Every step raises UserError.
    """

    def __init__(
        self,
        request: ServeRequest,
        http: HttpOptions,
        *,
        transport: endpoints.Transport | None = None,
        lets_machines_join: bool = True,
    ) -> None:
        options = request.options
        self.request = request
        self.model = request.model
        self.worker_count = 0 if options.workers_file else options.workers
        self.shares_gpu = transport is not None  # a gateway or a script may load further models
        if options.parent_pid is not None:
            request.context.with_resource(lifetime.tie_to_parent(options.parent_pid))
        self._worker_threads = process_setup.resolve_threads(self.model)
        if self._expects_worker_process():
            # The worker's imports take as long as all that the server does before it needs the worker.
            thread_variables = cores.choose(self._worker_threads).environment()
            head_start.begin_worker(progress.make_child_environment() | thread_variables)
            request.context.call_on_close(head_start.cancel)
        request.context.with_resource(kept_files.keeping())
        security = link_keys.link_security(options.link)
        self.endpoint = replace(endpoints.open_endpoint(http, transport=transport), typed_target=self.model.target)
        self._join_port = request.context.with_resource(ExitStack())
        self._paired_machines = _listen_for_paired_machines(request, self._join_port) if lets_machines_join else None
        if self._paired_machines:
            self.endpoint = replace(self.endpoint, last_lines=self._paired_machines.invitation_lines)
            self._paired_machines.first_wait.endpoint = self.endpoint
        self.verifier_options = VerifierOptions(
            decoding=replace(options.decoding, speculative=request.speculative),
            drafting=_match_depth_policy(options.drafting, options.decoding),
            remembering=options.remembering,
            link=options.link,
            security=security,
            worker_addresses=[completed(address) for address in options.worker or ()],
            workers_file=options.workers_file,
            tp_sampler=options.ranks.tp_sampler,
            chat_template=self.endpoint.chat_template,
            single_answer=options.single_answer,
        )
        self._has_remote_workers = self.verifier_options.has_user_workers or self._paired_machines is not None
        if self.worker_count == 0 and not self._has_remote_workers:
            remedy = "0 leaves the drafts to others: add --invite or a --worker"
            raise typer.BadParameter(remedy, param_hint="--workers")

    def choose_model(self) -> None:
        """Offer to install what the model needs, and use the default model if none is named."""
        request = self.request
        if request.place.size == 1:
            self.model = offer.offer_installation(self.model)
        self.model, http = default_pair.choose(self.model, self.endpoint.http, request.speculative, request.is_given)
        self.endpoint = replace(self.endpoint, http=http)

    def configure_process(self) -> None:
        """Set the thread counts. The ranks divide the cores. A worker gets all cores, since the ranks wait for it."""
        self.rank_options = self.request.place.options_for_rank(self.model)
        process_setup.prepare(self.rank_options)
        http = self.endpoint.http
        endpoints.check_sampling_options(http.generation_config, http.override_generation_config)

    def _expects_worker_process(self) -> bool:
        """Return whether to start a worker before the drafter is chosen, so that it imports on a free core."""
        request = self.request
        has_late_drafter = request.options.single_answer and request.speculative == DEFAULT_SPECULATIVE
        has_free_core = request.place.size == 1 and self._worker_threads > 1 and len(system.allowed_cpus()) > 1
        needs_worker = self.worker_count > 0 and request.options.data_parallel_size == 1 and not has_late_drafter
        may_draft_in_round = self.model.device != "cpu" and self.model.engine in (AUTO, CUDA)
        return system.IS_POSIX and needs_worker and has_free_core and not may_draft_in_round

    def serve(self, target: DescribedTarget | None = None) -> None:
        """Plan, download, load and serve until a signal. `target` is given if it has been described already."""
        request = self.request
        options = self.verifier_options
        paired_machines = self._paired_machines
        resolved_model = self._resolve_model(target)
        if resolved_model.pair.drafter is not None:
            pinned_names.keep_drafter(resolved_model.pair.drafter)
        loaded_model.record_for_this_server()
        list_paired_machines = None
        if paired_machines and not options.workers_file:
            list_paired_machines = request.context.with_resource(
                paired_machines.offer_drafting(resolved_model, options)
            )
        is_alone = paired_machines is None and request.place.size == 1
        if is_alone and options.single_answer:
            request.context.with_resource(resolved_model.pair.engine.caching_weights())
        if is_alone:
            resolved_model.pair.engine.prepare_load()
        deferred_drafter = None
        wants_quick_first_token = options.single_answer and is_alone and not options.has_user_workers
        if wants_quick_first_token and late_drafter.can_load_late(resolved_model):
            deferred_drafter = late_drafter.LateDrafter(resolved_model, options.drafting, options.remembering)
        # The drafters load while the target does.
        with worker_setup.local_workers(
            replace(resolved_model.child_options, threads=self._worker_threads),
            resolved_model.pair,
            0 if deferred_drafter else self.worker_count,
            options.drafting,
            restart=request.options.restart_worker,
            scheme=QUICKEST_SCHEME,
            with_secret=QUICKEST_SCHEME != PLAIN_IPC,  # a Unix socket checks the peer's user instead
            remembering=options.remembering,
            drains=not (options.single_answer or self.endpoint.transport),  # a parent waits for the end
        ) as local_workers:
            sampling_defaults = read_sampling_defaults(resolved_model, self.endpoint.http)
            verifier = VerifierRunner(
                resolved_model, options, sampling_defaults, local_workers, list_paired_machines, deferred_drafter
            )
            run_verifier(verifier, request.place, self.endpoint, paired_machines)

    def serve_language_or_embedding_model(self) -> None:
        """Serve the model as `serve` does, or on /v1/embeddings if it turns out to be an embedding model."""
        with suppress(EmbeddingModelError):
            self.serve()
            return
        self.open_embedding_server().serve(replace(self.endpoint, last_lines=list))  # prints no invitation

    def open_embedding_server(self) -> EmbeddingServer:
        """Download and check an embedding model."""
        from dspark.app.serving.embedding_server import EmbeddingServer

        head_start.cancel()
        self._join_port.close()  # paired machines can then work for a server of a language model
        joining = self.request.options.joining
        unsupported_options = {
            "--invite": joining.invite,
            "--lenders": joining.lenders,
            f"--compute {joining.compute}": joining.compute not in (ComputeMode.AUTO, ComputeMode.OFF),
            "--weights-dir": self.endpoint.http.weights_dir,
            "workers": self.verifier_options.has_user_workers,
        }
        first_unsupported = next((name for name, is_given in unsupported_options.items() if is_given), None)
        server = EmbeddingServer(self.rank_options, self.request.place, first_unsupported)
        circumstance = "by an embedding model, so this server needs no port for them"
        public.warn_of_unused_pairings(self.request, circumstance)
        return server

    def _resolve_model(self, target: DescribedTarget | None) -> ResolvedModel:
        """Choose the engine and the drafter, plan the memory, and download."""
        place = self.request.place
        paired_machines = self._paired_machines
        placed_options = self.rank_options
        if target is None:
            placed_options, target = describe_target(self.rank_options, place, paired_machines)
        split = paired_machines.fixed_split if paired_machines else None
        unused_gpu.print_remark(placed_options, target.engine)
        return model_setup.resolve(
            placed_options,
            target,
            self.request.speculative,
            place,
            workers=self.worker_count,
            worker_origin=WorkerOrigin.USER if self.verifier_options.has_user_workers else WorkerOrigin.CALLER,
            has_remote_workers=self._has_remote_workers,
            draft_shortlist=self.verifier_options.drafting.draft_shortlist,
            draft_block_size=self.verifier_options.drafting.draft_block_size,
            has_guests=paired_machines is not None,
            free=split.memory if split else None,
            has_paired_rank=split is not None and split.has_ranks,
            may_get_stages=paired_machines is not None and paired_machines.forces_stages,
            worker_only_option=self.verifier_options.worker_only_option,
            shares_gpu=self.shares_gpu,
        )


def _listen_for_paired_machines(request: ServeRequest, resources: ExitStack) -> PairedMachines | None:
    """Listen until `resources` are closed, or return None if no other machine can connect."""
    joining = request.options.joining
    has_default_options = joining == JoiningOptions()
    if joining == JoiningOptions(join_listen=JoiningOptions.OFF) or (has_default_options and not public.has_pairings()):
        return None
    from dspark.app.pairing import paired_machines

    if request.options.http.weights_dir is not None:  # paired machines cannot read that folder, so they only draft
        if joining.lenders or joining.compute not in (ComputeMode.AUTO, ComputeMode.OFF):
            option = "--lenders" if joining.lenders else f"--compute {joining.compute}"
            raise UserError(f"--weights-dir does not go with {option}: leave one out, or split the model with --nnodes")
        joining = replace(joining, compute=ComputeMode.OFF)
    return resources.enter_context(paired_machines.listen(joining))


def _match_depth_policy(drafting: DraftingOptions, decoding: DecodingOptions) -> DraftingOptions:
    """Return the worker's options. At a fixed depth, it must not stop early either."""
    if not decoding.adaptive_depth and drafting.stop_below is None:
        return replace(drafting, stop_below=0.0)
    return drafting


def describe_target(
    options: ModelOptions, place: RankPlacement, paired: PairedMachines | None
) -> tuple[ModelOptions, DescribedTarget]:
    """Describe the target. The returned options include any layers that are offloaded to paired machines."""
    if paired is None:
        return options, model_setup.describe(options, place)
    return paired.describe_target(options, place)


def read_sampling_defaults(model: ResolvedModel, http: HttpOptions) -> SamplingDefaults:
    """Read and print the defaults of a request's sampling parameters."""
    target = model.pair.target
    ignored_keys = endpoints.ignored_by_tokenizer(target.outline)
    gguf = target.outline.gguf.container if target.outline.gguf else None
    return endpoints.read_and_print_sampling_defaults(
        target.located.on_disk, http.generation_config, endpoints.merge_sampling_options(http), ignored_keys, gguf
    )


def run_verifier(
    verifier: VerifierRunner,
    place: RankPlacement,
    endpoint: endpoints.BoundEndpoint,
    paired: PairedMachines | None = None,
) -> None:
    """Load the target and serve it until a signal: over RPC servers, as rank 0 of a group, with a guest, or alone."""
    model = verifier.model
    verifier.accept_weights(endpoint)
    if verifier.options.has_user_workers and model.pair.speculative.is_prompt_lookup:
        console.say("warning: prompt lookup needs no drafter, so the workers are not asked")
    model_setup.announce_loading(model)
    part_source: PartSource
    if rpc := model.pair.engine.options.rpc:
        from dspark.app.serving.rpc_servers import RpcServers

        part_source = RpcServers(rpc)
        compute_refusal = "the model has layers on other machines"
    elif place.size > 1:
        from dspark.app.serving.placed_ranks import PlacedRanks

        part_source = PlacedRanks(place, verifier)
        compute_refusal = f"the server has {'pipeline stages' if place.is_pipeline else 'several ranks'} already"
    elif paired:
        paired.serve(verifier, place, endpoint)
        return
    else:
        verifier.serve(verifier.load(), endpoint)
        return
    from dspark.app.serving.split_server import SplitServer

    with paired.refuse_compute(compute_refusal) if paired else nullcontext():
        SplitServer(part_source, verifier, endpoint, paired.first_wait.end if paired else lambda: None).run()
