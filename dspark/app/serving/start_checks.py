"""Runs in advance the start-up checks that need no weights, other than those of the memory plan.

A model process of a multi-model server calls this before it asks for memory, so that no other model is evicted for a
start that would fail. The checks are the functions that the real start calls, so the two cannot disagree.
"""

from typing import TYPE_CHECKING

from dspark.app.serving import endpoints, process_setup, worker_setup
from dspark.app.serving.placement import RankPlacement
from dspark.process.hardware.device_health import check_device
from dspark.startup.settings import HttpOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions

if TYPE_CHECKING:
    from dspark.startup.pair import ModelPair
    from dspark.startup.speculative import ResolvedDrafter


def check(
    pair: ModelPair, place: RankPlacement, model: ModelOptions, options: VerifierOptions, http: HttpOptions
) -> None:
    """Raise UserError if the device, a file or a setting would end the start. Nothing is printed or left open."""
    from dspark.parallel import rendezvous
    from dspark.startup import encoder_choice
    from dspark_spark import build
    from dspark_spark.chat.format_detection import detect_chat_format

    check_device(model.device)
    pair.engine.check_tensors()
    encoder_choice.download(pair.encoder, pair.engine.options, lambda line: None)
    if pair.drafter and pair.is_named:  # a drafter that dspark chose falls back to prompt lookup
        pair.drafter.config.download()
        if not (pair.in_process or options.has_user_workers):
            worker_setup.check_loadable(pair.drafter, model)
            _check_drafter_tensors(pair.drafter, pair, model)
    if place.size > 1:
        rendezvous.listen(place.meeting_address, place.port).close()
    sampling_options = endpoints.merge_sampling_options(http)
    endpoints.read_sampling_defaults(pair.target.located.on_disk, http.generation_config, sampling_options)
    tokenizer = build.check(pair, build.SparkSettings(options, model))
    detect_chat_format(tokenizer, http.reasoning_parser, http.default_chat_template_kwargs, http.reasoning_budget)


def _check_drafter_tensors(drafter: ResolvedDrafter, pair: ModelPair, model: ModelOptions) -> None:
    from dspark.drafters.blocks.checkpoint_network import find_tensors
    from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
    from dspark.drafters.blocks.stored_drafter import StoredDrafter
    from dspark.drafters.draft_model import ModelSpec

    if isinstance(drafter.config, ModelSpec):
        drafter.config.engine(process_setup.draft_engine_options(model)).check_tensors()
    elif isinstance(drafter.config, CheckpointSpec):
        find_tensors(StoredDrafter(drafter.directory), pair.outline)
