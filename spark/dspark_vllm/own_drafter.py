"""The method `dspark_record`: vLLM's own DSpark drafter, unchanged, with a `Recorder` on its first rank."""

from functools import partial
from typing import Any

import torch
from vllm.distributed import get_tp_group
from vllm.v1.worker.gpu.spec_decode.dspark.speculator import DSparkSpeculator
from vllm.v1.worker.gpu.spec_decode.eagle.eagle3_utils import get_eagle3_aux_layers_from_config

from dspark_vllm.recorder import Recorder, file_of


class RecordedSpeculator(DSparkSpeculator):
    def __init__(self, vllm_config: Any, device: torch.device) -> None:
        super().__init__(vllm_config, device)
        spec = vllm_config.speculative_config
        self._recorder = None
        # By vLLM's own reading of the drafter, so that a replay also shows if dspark taps other layers.
        self._tapped = [layer - 1 for layer in get_eagle3_aux_layers_from_config(spec)]
        if get_tp_group().rank_in_group == 0 and vllm_config.parallel_config.data_parallel_index == 0:
            path = file_of(spec.speculator_options)
            self._recorder = Recorder(path, device, uneven=spec.enable_adaptive_verification)

    def add_request(self, req_index: int, new_req_data: Any) -> None:
        super().add_request(req_index, new_req_data)
        if self._recorder is not None:
            self._recorder.add(req_index, new_req_data)

    def propose(self, *arguments: Any, **named: Any) -> torch.Tensor:
        draft = partial(super().propose, *arguments, **named)
        if self._recorder is None or named.get("dummy_run"):
            drafts: torch.Tensor = draft()
            return drafts
        batch, _, _, _, taps, sampled, rejected, anchors, *_ = arguments
        depth = named.get("num_speculative_tokens")
        return self._recorder.step(batch, self._tapped, taps, sampled, rejected, anchors, depth=depth, draft=draft)

    def shutdown(self) -> None:
        if self._recorder is not None:
            self._recorder.close()
        super().shutdown()
