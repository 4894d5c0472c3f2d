"""The part of vLLM's model runner, played around the plugin."""

import math
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import torch

from dspark_proto import prefix_digest
from dspark_spark.drafting.client import DraftClient
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.tap_store import TapStore
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_vllm import metrics_relay
from dspark_vllm.batch_drafter import BatchDrafter
from dspark_vllm.pair import PluginModelPair
from dspark_vllm.proposer import Proposer
from tests.lab.fake_vllm import input_batch, request_data
from tests.support.rig import Wire, check_link_idle

SLOTS, DEPTH, VOCAB, SUPPORT = 4, 4, 288, 256
PROMPT = list(range(50, 90))
FILLERS = [0] * DEPTH
TABLE = torch.randn(1009, 128, generator=torch.Generator().manual_seed(0))


def taps_of(ids, positions):
    return TABLE[(31 * ids + positions) % len(TABLE)]


class Runner:
    """Two ranks of vLLM's model runner. Tests say what is scheduled and accepted; the link's clock stands still."""

    def __init__(
        self,
        parts,
        rows=False,
        device="cpu",
        max_drafted_batch=math.inf,
        dtype=torch.float32,
        min_shared_hit_tokens=1,
        draft_window=None,
        cached=1024,
        adaptive=False,
        unified_memory=False,
        stored=1024,
        worker_context=None,
        **hello,
    ):
        self.dtype, self.adaptive, self.prompts, self.told = dtype, adaptive, {}, []
        self.now, self.tick, self.device, self.cost = 0, 0, device, nullcontext
        self.wire = Wire(parts.worker(step_deadline_ms=600_000, **hello))
        self.link = DraftLink("memory", parts.parameters(step_deadline_ms=50), 50, self.wire, self.clock)
        while not self.link.up:
            self.link.pump()
        config, self.pair = parts.drafter.config, PluginModelPair(None, None, parts.drafter)
        store = TapStore(stored, 128, cached) if config.tap_width else None
        self.client = DraftClient(parts.drafter, self.link, store, window=worker_context)
        self.running, self.texts, self.computed, self.drafts, self.messages = {}, {}, {}, {}, []
        self.temperature, self.last = torch.zeros(SLOTS), torch.zeros(SLOTS, 1, dtype=torch.int64)
        self.q = [torch.full((SLOTS, DEPTH, VOCAB), -math.inf, device=device) if rows else None for _ in range(2)]
        casts = (self.messages.append, lambda message: message.copy_(self.messages.pop()))
        options = {"draft_window": draft_window, "adaptive": adaptive, "unified_memory": unified_memory}
        self.ranks = [
            Proposer(SLOTS, DEPTH, torch.device(device), cast, q, SUPPORT, **options)
            for cast, q in zip(casts, self.q, strict=True)
        ]
        metrics = ServerMetrics(DEPTH)
        self.drafter = BatchDrafter(
            self.client,
            metrics,
            self.running,
            self.history,
            rows=rows,
            max_drafted_batch=max_drafted_batch,
            min_shared_hit_tokens=min_shared_hit_tokens,
            on_availability=self.told.append,
        )
        self.ranks[0].drafter = self.drafter
        self.series = metrics_relay.DraftingSeries(metrics, self.client.taps, 0)

    def history(self, slot, start, end):
        (name,) = (name for name in self.running if self.running[name] == slot)
        return self.texts[name][start:end]

    def clock(self):
        self.now += self.tick
        return self.now

    def add(self, name, slot, tokens=PROMPT, computed=0, adapter=None, block=1, features=(), **params):
        self.running[name], self.texts[name], self.computed[name] = slot, list(tokens), computed
        self.prompts[name] = len(tokens)
        self.drafts.pop(name, None)
        self.temperature[slot] = params.get("temperature", 0)
        data = request_data(name, tokens, **params)
        data.num_computed_tokens, data.block_ids = (
            computed,
            ([0, 99], [block]),
        )  # as of recurrent layers and of attention
        data.lora_request = adapter and SimpleNamespace(lora_name=adapter)
        data.mm_features = list(features)
        self.ranks[0].add(slot, data)

    def finish(self, *names):
        self.ranks[0].finish(set(names))
        for name in names:
            del self.running[name]

    def step(self, depth=None, **plan):
        """Run a step. `plan` gives each request's chunk length or, once it has drafts, how many are accepted."""
        scheduled, counts = [], []
        for name, number in plan.items():
            text, first, drafts = self.texts[name], self.computed[name], self.drafts.get(name)
            decodes = drafts is not None
            scheduled.append((self.running[name], first, [text[-1], *drafts] if decodes else text[first:][:number]))
            self.computed[name] += number + decodes
            counts.append((number + 1, len(drafts) - number) if decodes else (int(first + number == len(text)), 0))
            if counts[-1][0]:
                text += [*(drafts or [])[:number], 100 + self.computed[name] % (VOCAB - 100)]
                self.last[self.running[name]] = text[-1]
        batch = input_batch(scheduled)
        whole = taps_of(batch.input_ids, batch.positions).to(self.dtype)
        taps = self.pair.taps(whole.chunk(2, dim=1) if self.pair.aux_layers else None, whole)
        numbers = [*torch.tensor(counts, dtype=torch.int32).T, self.last, self.temperature]
        taps, numbers = ([one.contiguous().to(self.device) for one in some] for some in (taps, numbers))
        batch = input_batch(scheduled, self.device, [self.prompts[name] for name in plan])
        if self.adaptive:  # on the host, vLLM spreads the drafts evenly over the first requests, which have them
            last, starts = sum(name in self.drafts for name in plan), batch.query_start_loc_np
            starts[: last + 1] = np.linspace(0, starts[last], last + 1)
        arguments = (batch, taps, *numbers, depth)
        with self.cost():
            first = self.ranks[0].propose(*arguments)
        for tensor in taps:  # a CUDA graph writes the next step's to the same place
            tensor.zero_()
        first = first.tolist()
        assert first == self.ranks[1].propose(*arguments).tolist()
        ended = zip(plan, first, counts, strict=True)
        self.drafts |= {name: row[:depth] for name, row, (sampled, _) in ended if sampled}
        return first

    def count(self, name, *labels):
        self.drafter.publish()
        samples = (sample for family in self.series.collect() for sample in family.samples)
        return sum(s.value for s in samples if s.name == f"dspark:{name}" and set(labels) <= set(s.labels.values()))

    def check(self):
        """Every lease holds the committed text and its taps, and ending all requests frees everything."""
        self.ranks[0]._catch_up(self.drafter)
        for name, slot in self.running.items():
            lease, text = self.link._slots.leases[slot], self.texts[name]
            assert (lease.tokens[:], lease.context_end) == (text, self.computed[name])
            if self.client.taps is None:
                assert lease.digest == prefix_digest(text[:-1], lease.start_digest)
                continue
            taps = taps_of(torch.tensor(text), torch.arange(len(text)))[lease.start : lease.context_end]
            assert bytes(lease.raw_taps(lease.start)) == taps.bfloat16().view(torch.int16).numpy().tobytes()
        self.finish(*self.running)
        check_link_idle(self.link)
        assert (self.count("tap_memory_bytes", "running"), self.wire.worker.free_slots) == (0, SLOTS)
        assert self.drafter.failures == 0
