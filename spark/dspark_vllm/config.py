"""What vLLM must know of the methods before there is a speculator. Every process of a server imports it.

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
from dspark_vllm.recorder import file_of
from dspark_vllm.tap_plan import declare_tail

logger = logging.getLogger(__name__)

# vLLM gives handlers and a level to its own logger only.
for _root in ("dspark", "dspark_proto", "dspark_spark", "dspark_vllm"):
    logging.getLogger(_root).parent = logging.getLogger("vllm")

outage.patch_vllm(Scheduler, VllmConfig)


class RemoteConfig(SpeculatorConfig):
    speculator_class = "dspark_vllm.speculator.RemoteSpeculator"
    supported_options = frozenset({"speculator_options"})
    adaptive_verification_uses_draft_logits = False
    # `uses_target_hidden_states` stays false for an MTP head too. With it, vLLM would put the embedding on the last
    # pipeline stage for a drafter that is not there, and some models would hand over their streams before the norm.

    @classmethod
    def configure(cls, spec: Any) -> None:
        """Runs in the front end, before the model loads and before the other processes start."""
        versions.check(vllm.__version__)
        versions.check_target(vllm.__version__, spec.target_model_config.architectures)
        versions.warn_of_lossy_sampler(spec.rejection_sample_method)
        super().configure(spec)
        if spec.target_parallel_config.pipeline_parallel_size > 1:
            spec.method = METHOD  # vLLM clears a plugin's, and then asserts that there is one to pass taps on
        pair = find_pair(spec, logger.info)
        drafter = pair.drafter
        spec.num_speculative_tokens = drafter.depth  # for so many drafts, a recurrent layer reserves states too
        if spec.num_speculative_tokens_per_batch_size is None:
            plan = load.schedule(pair.options.slots, load.batches_at_once(spec.target_parallel_config), drafter.depth)
            spec.num_speculative_tokens_per_batch_size = plan
            logger.info(
                "batches of up to %d requests get drafts, and larger ones run without: for more, raise the workers' "
                '--slots and "worker_slots"',
                load.largest_drafted(plan),
            )
        # vLLM reads the layers to tap from the draft model's configuration.
        draft = spec.draft_model_config = copy.copy(spec.target_model_config)
        draft.hf_config = copy.deepcopy(draft.hf_config)
        draft.hf_config.eagle_aux_hidden_state_layer_ids = pair.aux_layers
        declare_tail(draft.hf_config, drafter.config)
        metrics_relay.collect_here()

    @property
    def uses_aux_hidden_states(self) -> bool:
        return bool(self.spec_config.draft_model_config.hf_config.eagle_aux_hidden_state_layer_ids)


class RecordConfig(DSparkSpeculatorConfig):
    speculator_class = "dspark_vllm.own_drafter.RecordedSpeculator"
    supported_options = DSparkSpeculatorConfig.supported_options | {"speculator_options"}

    @classmethod
    def configure(cls, spec: Any) -> None:
        versions.check(vllm.__version__)
        versions.check_target(vllm.__version__, spec.target_model_config.architectures)
        versions.warn_of_lossy_sampler(spec.rejection_sample_method)
        file_of(spec.speculator_options)
        super().configure(spec)
