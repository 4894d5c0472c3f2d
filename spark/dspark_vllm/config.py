"""Registers the plugin's speculative methods with vLLM's configuration. Every process of a server imports it.

`dspark_remote` gets drafts from dspark's workers, and `dspark_record` records vLLM's own drafter for comparison.

Pipeline parallelism needs asynchronous scheduling. Without it, vLLM would schedule drafts before the token that they
follow, and hang.
"""

import copy
import logging
from typing import Any

import vllm
from vllm.config import VllmConfig
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.worker.gpu.spec_decode.dspark.config import DSparkSpeculatorConfig
from vllm.v1.worker.gpu.spec_decode.speculator_config import SpeculatorConfig

from dspark_vllm import METHOD, load, metrics_relay, outage, versions
from dspark_vllm.pair import find_pair
from dspark_vllm.recorder import recording_path
from dspark_vllm.tap_plan import declare_tail

logger = logging.getLogger(__name__)

# vLLM configures only its own logger, so dspark's loggers become its children.
for _root in ("dspark", "dspark_proto", "dspark_spark", "dspark_vllm"):
    logging.getLogger(_root).parent = logging.getLogger("vllm")

outage.patch_vllm(Scheduler, VllmConfig)


class RemoteConfig(SpeculatorConfig):
    """The configuration of the method `dspark_remote`."""

    speculator_class = "dspark_vllm.speculator.RemoteSpeculator"
    supported_options = frozenset({"speculator_options"})
    adaptive_verification_uses_draft_logits = False
    # `uses_target_hidden_states` stays false, even for an MTP head. Otherwise vLLM would put the embedding on the last
    # pipeline stage for a drafter that is not there, and some models would return hidden states before the final norm.

    @classmethod
    def configure(cls, spec: Any) -> None:
        """Validate the options and complete `spec`. This runs in the front end, before any other process starts."""
        versions.check(vllm.__version__)
        versions.check_target(vllm.__version__, spec.target_model_config.architectures)
        versions.warn_of_lossy_sampler(spec.rejection_sample_method)
        super().configure(spec)
        if spec.target_parallel_config.pipeline_parallel_size > 1:
            spec.method = METHOD  # vLLM clears a plugin's method, but needs one to pass taps between stages
        pair = find_pair(spec, logger.info)
        drafter = pair.drafter
        spec.num_speculative_tokens = drafter.depth  # recurrent layers also reserve states for this many drafts
        if spec.num_speculative_tokens_per_batch_size is None:
            batches = load.count_concurrent_batches(spec.target_parallel_config)
            depth_schedule = load.make_schedule(pair.options.slots, batches, drafter.depth)
            spec.num_speculative_tokens_per_batch_size = depth_schedule
            logger.info(
                "batches of up to %d requests get drafts, and larger ones run without: for more, raise the workers' "
                '--slots and "worker_slots"',
                load.find_max_drafted_batch(depth_schedule),
            )
        # vLLM reads the layers to tap from the draft model's configuration.
        draft_config = spec.draft_model_config = copy.copy(spec.target_model_config)
        draft_config.hf_config = copy.deepcopy(draft_config.hf_config)
        draft_config.hf_config.eagle_aux_hidden_state_layer_ids = pair.aux_layers
        declare_tail(draft_config.hf_config, drafter.config)
        metrics_relay.collect_in_this_process()

    @property
    def uses_aux_hidden_states(self) -> bool:
        return bool(self.spec_config.draft_model_config.hf_config.eagle_aux_hidden_state_layer_ids)


class RecordConfig(DSparkSpeculatorConfig):
    """The configuration of the method `dspark_record`."""

    speculator_class = "dspark_vllm.own_drafter.RecordedSpeculator"
    supported_options = DSparkSpeculatorConfig.supported_options | {"speculator_options"}

    @classmethod
    def configure(cls, spec: Any) -> None:
        versions.check(vllm.__version__)
        versions.check_target(vllm.__version__, spec.target_model_config.architectures)
        versions.warn_of_lossy_sampler(spec.rejection_sample_method)
        recording_path(spec.speculator_options)  # only validates the option
        super().configure(spec)
