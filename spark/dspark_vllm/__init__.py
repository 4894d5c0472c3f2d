"""The vLLM plugin: the speculative method `dspark_remote`, in which vLLM verifies what dspark's workers draft.

The method `dspark_record` records vLLM's own drafter, so that a worker can be checked against it. Only `config`,
`speculator` and `own_drafter` import vLLM, and vLLM imports them only when a method is chosen.

There is no such plugin for SGLang. Going by the source of SGLang 1.0.1, one would have to do this:

- Register an entry point in `sglang.srt.plugins` that calls `SpeculativeAlgorithm.register`. The name `DSPARK` is
  reserved, so it needs another.
- Implement a `BaseSpecWorker`. Unlike vLLM's speculator, that class owns the whole step, so it also runs the target and
  accepts the drafts.
- Get hidden states through `set_dflash_layers_to_capture`, pass dense `draft_probs`, and broadcast rank 0's drafts.
"""

import logging

METHOD = "dspark_remote"
KEY_GUARD = "dspark_vllm.key_guard.KeyGuard"
"""The value of vLLM's --middleware that guards all routes."""
ENGINE_WATCH = "dspark_vllm.engine_watch.EngineWatch"
"""The value of vLLM's --middleware that makes /health fail while the engine hangs."""
ENGINE_TRIAL_PATH = "/health_generate"
"""vLLM's route that waits for its engine. An idle engine runs a forward pass for it."""
ENGINE_TRIAL_INTERVAL_S = 5.0
MAX_STALL_PARAMETER = "max_stall_s"
"""The query parameter of /health with the seconds that the engine may take to respond."""
KEY_FILE_VARIABLE = "DSPARK_VLLM_API_KEY_FILE"
"""Names the file with the API keys of that guard, and of the plugin's `metrics_port`."""
PUBLIC_METRICS_VARIABLE = "DSPARK_VLLM_PUBLIC_METRICS"
"""Is 1 if both are to serve /metrics without a key."""


def register() -> None:
    """Register both methods. vLLM calls this entry point in every process, used or not, so it never raises."""
    try:
        from vllm.v1.worker.gpu.spec_decode.speculator_config import register_speculative_method
    except ImportError:
        from dspark_vllm.versions import TESTED_NAME

        logging.getLogger("vllm.dspark").warning(
            "%s is not available: this vLLM has no register_speculative_method; install vLLM %s", METHOD, TESTED_NAME
        )
        return
    register_speculative_method(METHOD, "dspark_vllm.config.RemoteConfig")
    register_speculative_method("dspark_record", "dspark_vllm.config.RecordConfig")
