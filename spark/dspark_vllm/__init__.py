"""The vLLM plugin: the speculative method `dspark_remote`, in which vLLM verifies what dspark's workers draft.

`dspark_record` is vLLM's own drafter with a recording, against which a worker can be checked. Only `config`,
`speculator` and `own_drafter` import vLLM, and vLLM imports them only when a method is chosen.
"""

from __future__ import annotations

import logging

METHOD = "dspark_remote"


def register() -> None:
    """The entry point. It runs in every vLLM process beside which dspark is installed, so it never raises."""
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
