"""Implements vLLM's speculator interface with drafts from dspark's remote workers (the method `dspark_remote`).

Each rank of the last pipeline stage has a speculator, and only the first rank talks to the workers. It sends them the
committed tokens and the taps, and keeps those on the host in a `TapStore`. `Proposer` does the work of each step.
"""

import logging
import math
from contextlib import ExitStack
from typing import Any

import torch
from vllm.distributed import get_tp_group
from vllm.v1.worker.gpu.spec_decode.draft_logits import DraftLogitsCache
from vllm.v1.worker.gpu.spec_decode.speculator import BaseSpeculator

from dspark.startup.memory import has_unified_memory
from dspark_spark.drafting.connect import connect, new_tap_store
from dspark_spark.drafting.tap_store import TapStore
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_vllm import load, metrics_relay, versions
from dspark_vllm.batch_drafter import BatchDrafter
from dspark_vllm.options import naming_fields_in_errors, parse
from dspark_vllm.outage import OutageFlag
from dspark_vllm.pair import find_pair
from dspark_vllm.proposer import Proposer
from dspark_vllm.requests import shortest_shared_hit
from dspark_vllm.tap_plan import plan_taps, replayed_window, reserve_unified_memory

logger = logging.getLogger(__name__)

FIRST_WORKER_TIMEOUT_S = 5.0


class RemoteSpeculator(BaseSpeculator):
    """The speculator of one rank. `_pair`, which names the target and the drafter, is None except on rank 0."""

    def __init__(self, vllm_config: Any, device: torch.device, req_states: Any) -> None:
        """Validate the options and allocate the buffers.

        This runs before the model loads, so a wrong option fails at once, and before vLLM measures its free memory.
        """
        versions.check_pipeline(
            vllm_config.parallel_config.pipeline_parallel_size, vllm_config.scheduler_config.async_scheduling
        )
        spec = vllm_config.speculative_config
        group = get_tp_group()
        self._slots = vllm_config.scheduler_config.max_num_seqs
        depth = spec.num_speculative_tokens
        self._max_drafted_batch = load.find_max_drafted_batch(spec.num_speculative_tokens_per_batch_size)
        self._concurrent_batches = load.count_concurrent_batches(vllm_config.parallel_config)
        self._engine_index = vllm_config.parallel_config.data_parallel_index
        self._request_states = req_states
        self._config = vllm_config
        self._exit_stack = ExitStack()
        self._pair = find_pair(spec) if group.rank_in_group == 0 else None
        self._tap_store: TapStore | None = None
        draft_window = None
        is_unified = device.type == "cuda" and has_unified_memory(str(device))
        if self._pair is not None:
            options = self._pair.options
            drafter = self._pair.drafter
            options.check_files()
            if drafter.config.tap_width:
                versions.check_taps(vllm_config.cache_config.kv_sharing_fast_prefill)
                replayed_tokens = replayed_window(vllm_config)
                plan = plan_taps(drafter.config, self._slots, replayed_tokens, options.tap_memory_gib)
                draft_window = plan.draft_window
                with naming_fields_in_errors():
                    self._tap_store = new_tap_store(plan.gib, drafter, self._slots, plan.caches)
                    if is_unified:
                        reserve_unified_memory(self._tap_store)
        logits = None
        if spec.draft_sample_method == "probabilistic":
            vocab = vllm_config.model_config.get_vocab_size()
            self.draft_logits = DraftLogitsCache(
                self._slots, depth, vocab, dtype=torch.float32, fill=-math.inf, device=device
            )
            logits = self.draft_logits.values
        support = parse(spec.speculator_options).draft_support
        adaptive = self.enable_adaptive_verification = spec.enable_adaptive_verification
        self._proposer = Proposer(
            self._slots,
            depth,
            device,
            group.broadcast,
            logits,
            support,
            draft_window=draft_window,
            adaptive=adaptive,
            unified_memory=is_unified,
        )
        self.draft_token_confidence_probs = self._proposer.confidences

    def init_cudagraph_manager(self, cudagraph_mode: Any) -> None:
        """Connect to the workers. No CUDA graph is involved.

        This hook is vLLM's first call after loading. The handshake hashes the target's weights, which must be on disk.
        """
        if self._pair is None or self._proposer.drafter is not None:
            return
        options = self._pair.options
        enter = self._exit_stack.enter_context
        with naming_fields_in_errors():
            client = enter(
                connect(
                    self._pair.target,
                    self._pair.drafter,
                    options.workers_file or options.workers,
                    slots=self._slots,
                    security=options.security,
                    deadline_ms=options.draft_deadline_ms,
                    worker_context=options.worker_context,
                    store=self._tap_store,
                    audit_rate=options.audit_rate,
                    checkpoint_line=options.checkpoint_line,
                )
            )
        metrics = ServerMetrics(client.drafter.depth)
        enter(
            metrics_relay.serve_series(metrics_relay.DraftingSeries(metrics, client.taps, self._engine_index), options)
        )
        drafter = self._proposer.drafter = BatchDrafter(
            client,
            metrics,
            self._request_states.req_id_to_index,
            lambda slot, start, end: self._request_states.all_token_ids.gpu[slot, start:end].tolist(),
            rows=self.draft_logits is not None,
            max_drafted_batch=self._max_drafted_batch,
            min_shared_hit_tokens=shortest_shared_hit(self._config),  # the size of a block is known only after loading
            on_availability=OutageFlag(self._engine_index).tell,
        )
        capacity_check = load.SlotCapacityCheck(self._max_drafted_batch, self._slots, self._concurrent_batches)
        enter(drafter.heartbeats(watch=capacity_check.check))
        if not client.link.wait_up(FIRST_WORKER_TIMEOUT_S):
            reason = client.link.last_error or "none has answered"
            logger.warning("no dspark worker is up (%s): requests run without drafts until one is", reason)

    def capture(self) -> None:
        """Capture no CUDA graph, since no drafter runs on this device."""

    def add_request(self, req_index: int, new_req_data: Any) -> None:
        self._proposer.add(req_index, new_req_data)

    def on_requests_finished(self, finished_req_ids: set[str]) -> None:
        self._proposer.finish(finished_req_ids)

    def propose(
        self,
        input_batch: Any,
        attn_metadata: Any,
        slot_mappings: Any,
        last_hidden_states: torch.Tensor,
        aux_hidden_states: list[torch.Tensor] | None,
        num_sampled: torch.Tensor,
        num_rejected: torch.Tensor,
        last_sampled: torch.Tensor,
        next_prefill_tokens: torch.Tensor,
        temperature: torch.Tensor,
        *_: Any,
        dummy_run: bool = False,
        num_speculative_tokens: int | None = None,
        **_named: Any,
    ) -> torch.Tensor:
        taps = self._pair.taps(aux_hidden_states, last_hidden_states) if self._pair else ()
        if dummy_run:
            if self._pair is not None:
                self._proposer.dummy_run(taps)
            return self._proposer.fillers(input_batch.num_reqs)
        return self._proposer.propose(
            input_batch, taps, num_sampled, num_rejected, last_sampled, temperature, num_speculative_tokens
        )

    def shutdown(self) -> None:
        self._exit_stack.close()
        super().shutdown()
