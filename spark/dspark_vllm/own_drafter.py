"""The method `dspark_record`: runs vLLM's own DSpark drafter unchanged, and records its inputs and drafts on rank 0."""

from functools import partial
from typing import Any

import torch
from vllm.distributed import get_tp_group
from vllm.v1.worker.gpu.spec_decode.dspark.speculator import DSparkSpeculator
from vllm.v1.worker.gpu.spec_decode.eagle.eagle3_utils import get_eagle3_aux_layers_from_config

from dspark_vllm.recorder import Recorder, recording_path


class RecordedSpeculator(DSparkSpeculator):
    def __init__(self, vllm_config: Any, device: torch.device) -> None:
        super().__init__(vllm_config, device)
        spec = vllm_config.speculative_config
        self._recorder = None
        # vLLM chooses the layers, so a replay also shows if dspark would read others. It counts the embedding as 0.
        self._aux_layers = [layer - 1 for layer in get_eagle3_aux_layers_from_config(spec)]
        if get_tp_group().rank_in_group == 0 and vllm_config.parallel_config.data_parallel_index == 0:
            path = recording_path(spec.speculator_options)
            self._recorder = Recorder(path, device, adaptive=spec.enable_adaptive_verification)

    def add_request(self, req_index: int, new_req_data: Any) -> None:
        super().add_request(req_index, new_req_data)
        if self._recorder is not None:
            self._recorder.add(req_index, new_req_data)

    def propose(self, *args: Any, **kwargs: Any) -> torch.Tensor:
        draft = partial(super().propose, *args, **kwargs)
        if self._recorder is None or kwargs.get("dummy_run"):
            drafts: torch.Tensor = draft()
            return drafts
        batch, _attn_metadata, _slot_mappings, _hidden_states, aux_states, sampled, rejected, anchors, *_ = args
        depth = kwargs.get("num_speculative_tokens")
        return self._recorder.step(
            batch, self._aux_layers, aux_states, sampled, rejected, anchors, depth=depth, draft=draft
        )

    def shutdown(self) -> None:
        if self._recorder is not None:
            self._recorder.close()
        super().shutdown()
