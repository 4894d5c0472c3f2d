"""A speculative round on the GPU, as four parts that are each a CUDA graph:

    draft            the drafter draws each request's drafts, and writes them among the tokens of the pass
    forward          the target computes anchors, drafts and prefill chunks
    sample           the LM head gives logits, and the sampler accepts drafts and draws the next token
    write_context    the drafter takes in the target's hidden states (*taps*)

The host stages the inputs of all parts, uploads them in one copy, launches the parts back to back, and waits once, for
the verdicts. Before that wait it may launch the next round, which then gets these verdicts on the device. For that,
`note_verdicts` comes before its upload, and `settle` after it (see `pending_anchors`).

Each part is padded to a size of its own (`pad_count`), so few graphs serve all batches. One graph for the whole round
would need every combination of those sizes. A graph is captured when its size first occurs. A pass of more than
`MAX_GRAPH_TOKENS` is launched kernel by kernel, which the GPU takes longer to compute than the host to launch.
An n-gram table that is still on disk costs one more graph before `forward`, and a wait while the host reads its rows.

A *row* is a token of the pass that needs logits, and a *record* is what the sampler knows of a request.
"""

from collections import deque
from collections.abc import Callable, Hashable, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from dspark.drafters.proposer import Proposer, Text
from dspark.models.engines.on_cuda.attention_plan import Int64s
from dspark.models.engines.on_cuda.mirror import JointUpload, MirroredTable
from dspark.models.engines.on_cuda.paged_batch import SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_cuda.pending_anchors import PendingAnchors
from dspark.models.engines.on_cuda.sizes import MAX_GRAPH_TOKENS, pad_count
from dspark.models.engines.on_torch.graphs import StepGraphs
from dspark.models.segments import FINAL_NORM, Taps
from dspark.sampling.on_device.records import RECORD_WORDS
from dspark.sampling.on_device.sampler import DeviceSampler
from dspark_spark.cuda_runner.round_results import RoundResults
from dspark_spark.cuda_runner.verdicts_in_flight import note_verdicts, settle_records


class DeviceRound:
    """The buffers and graphs for rounds of `decoder` and `proposer` over `cache`. Use it in torch's inference mode.

    A pass has at most `max_pass_tokens`, of which at most `max_rows` are rows. A chain has at most `max_depth` drafts.
    The logits of `suppressed_ids` are minus infinity. The taps of `worker_tap_layers` go to the host, for workers.
    """

    def __init__(
        self,
        decoder: PagedDecoder,
        cache: PagedKVCache,
        sampler: DeviceSampler,
        proposer: Proposer | None,
        *,
        max_pass_tokens: int,
        max_rows: int,
        max_depth: int,
        uses_graphs: bool,
        suppressed_ids: Sequence[int],
        worker_tap_layers: Sequence[int] = (),
    ) -> None:
        network = decoder.network
        device = network.device
        self._decoder = decoder
        self._cache = cache
        self._sampler = sampler
        self._proposer = proposer
        self._tap_layers = proposer.tap_layers if proposer else worker_tap_layers
        self._uses_graphs = uses_graphs
        self._graphs = StepGraphs(device)
        self._suppressed_ids = torch.tensor(suppressed_ids, dtype=torch.int64, device=device)
        self._max_records = pad_count(cache.padding_slot)

        # The inputs. The batch's last token belongs to no pass, and takes the drafts that nobody has asked for.
        self._unused_token = max_pass_tokens
        self._batch = decoder.new_batch(max_pass_tokens + 1)
        self._draft_records = MirroredTable(self._max_records, RECORD_WORDS, device)
        self._draft_places = MirroredTable(self._max_records, max(1, max_depth), device)
        self._records = MirroredTable(self._max_records, RECORD_WORDS, device)
        self._rows = MirroredTable(max_rows, 2, device)
        self.inputs = JointUpload(device)
        """Open this around the methods that stage a round."""
        self._padded_tokens = 0
        self._padded_chains = 0
        self._depth = 0
        self._padded_rows = 0

        # What one part leaves for the next.
        config = network.config
        self._hidden = torch.zeros(max_pass_tokens, config.residual_width, dtype=network.dtype, device=device)
        tap_width = sum(config.residual_width if tap == FINAL_NORM else config.hidden_size for tap in self._tap_layers)
        self._taps = torch.zeros(max_pass_tokens, tap_width, dtype=torch.bfloat16, device=device)
        self.logits = torch.empty(max_rows, network.config.vocab_size, dtype=torch.float32, device=device)
        """The logits of the last round's rows."""
        self._pending_anchors = PendingAnchors(cache.padding_slot, device)
        self._ngram_embeddings: Tensor | None = None
        if (look_up := decoder.ngram_lookup) and look_up.is_on_disk:
            self._ngram_windows = torch.zeros(max_pass_tokens, look_up.config.size, dtype=torch.int64, device=device)
            self._ngram_embeddings = self._hidden.new_zeros(max_pass_tokens, look_up.config.width)

        # The results.
        self._results = deque(RoundResults(self._batch.ids[:max_rows], sampler.verdicts) for _ in range(2))
        host_tap_width = self._taps.shape[1] if worker_tap_layers else 0
        self._host_taps = torch.zeros(max_pass_tokens, host_tap_width, dtype=torch.bfloat16, pin_memory=True)
        self.host_taps: Taps = self._host_taps.view(torch.uint16).numpy()
        """The taps of the last pass, once the download of its results has followed `begin_tap_download`."""
        # The graphs share one memory pool, in which a small tensor can reuse a large block, but not the reverse. With
        # the largest block first, a growing load adds none.
        self._run("reserve", self._reserve_logits)

    def _reserve_logits(self) -> None:
        torch.zeros_like(self.logits)

    @property
    def graph_count(self) -> int:
        return len(self._graphs)

    @property
    def results(self) -> RoundResults:
        """The results of the round that was staged last. Those of the round before it stay valid."""
        return self._results[0]

    def stage_pass(self, segments: SegmentArrays, token_count: int, padding_ids: Sequence[int] = ()) -> None:
        """Begin a round whose pass has at least `token_count` tokens, with placeholders for the drafts to be drawn."""
        self._results.rotate()
        self._padded_chains = 0
        self._padded_tokens = pad_count(token_count)
        self._batch.stage(self._cache, segments, self._padded_tokens, padding_ids=padding_ids)

    def stage_drafts(self, texts: Sequence[Text], records: Int64s, anchor_indices: Int64s, depths: Int64s) -> None:
        """Ask for `depths` drafts for the texts, which will follow the tokens of the pass at `anchor_indices`."""
        assert self._proposer is not None
        self._padded_chains = padded_count = len(records)
        self._depth = depth = int(depths.max())
        self._proposer.stage(texts, padded_count, depth)
        self._draft_records.edit()[:padded_count] = records
        self._draft_records.upload(padded_count)
        indices = np.arange(depth)
        places = self._draft_places.edit()
        places[:padded_count] = self._unused_token
        places[: len(texts), :depth] = np.where(
            indices < depths[:, None], anchor_indices[:, None] + 1 + indices, self._unused_token
        )
        self._draft_places.upload(padded_count)

    def count_records(self, row_count: int) -> int:
        """Return the number of records, with padding, that `stage_rows` takes for this many rows."""
        return min(pad_count(row_count), self._max_records)

    def stage_rows(self, records: Int64s, token_indices: Sequence[int], record_indices: Int64s) -> None:
        """Ask for samples. Each row is the pass's token at an index, and belongs to the record at another."""
        row_count = len(token_indices)
        self._padded_rows = padded_count = pad_count(row_count)
        self._records.edit()[: len(records)] = records
        self._records.upload(len(records))
        rows = self._rows.edit()
        rows[:row_count, 0] = token_indices
        rows[:row_count, 1] = record_indices
        rows[row_count:padded_count] = 0, -1
        self._rows.upload(padded_count)

    def note_verdicts(self, *, has_penalties: bool) -> None:
        """Keep the verdicts of the last round for `settle`, and count its tokens if a request `has_penalties`."""
        row_count = self._padded_rows
        self._run(("note", row_count, has_penalties), partial(self._note_verdicts, row_count, has_penalties))

    def _note_verdicts(self, row_count: int, has_penalties: bool) -> None:
        records = self._read_records(row_count)
        note_verdicts(self._pending_anchors, records, self._sampler.verdicts, self._batch.ids)
        if has_penalties:
            self._sampler.add_verified(self._batch.ids[:row_count], self._rows.on_device[:row_count, 1], records)

    def settle(self) -> None:
        """Apply the noted verdicts to the uploaded round, in which every token is a row."""
        self._run(("settle_pass", self._padded_tokens), partial(self._settle_pass, self._padded_tokens))
        if self._padded_chains:
            self._run(("settle_chains", self._padded_chains), partial(self._settle_chains, self._padded_chains))

    def _settle_pass(self, token_count: int) -> None:
        self._batch.settle(self._pending_anchors, token_count)
        settle_records(self._pending_anchors, self._read_records(token_count))

    def _settle_chains(self, padded_count: int) -> None:
        assert self._proposer is not None
        self._proposer.settle(self._pending_anchors, padded_count)
        settle_records(self._pending_anchors, self._draft_records.on_device[:padded_count])

    def draft(self) -> None:
        sizes = self._padded_chains, self._depth
        self._run(("draft", *sizes), partial(self._draft, *sizes))
        self.results.mark_drafted()

    def _draft(self, padded_count: int, depth: int) -> None:
        proposer = self._proposer
        assert proposer is not None
        records = self._draft_records.on_device[:padded_count]

        def draw(logits: Tensor, index: int, forced_tokens: Tensor | None) -> Tensor:
            return self._sampler.draw_drafts(logits, proposer.draft_ids, records, index, forced_tokens)

        drafts = torch.stack(proposer.propose(padded_count, depth, draw), dim=1)
        self._batch.ids[self._draft_places.on_device[:padded_count, :depth]] = drafts

    def forward(self) -> None:
        token_count = self._padded_tokens
        if (look_up := self._decoder.ngram_lookup) and self._ngram_embeddings is not None:
            self._run(("ngrams", token_count), self._find_ngram_windows, token_count)
            self._ngram_embeddings[:token_count] = look_up(self._ngram_windows[:token_count])
        self._run(("forward", token_count), self._forward, token_count)

    def _find_ngram_windows(self) -> None:
        tokens = self._batch.read(self._padded_tokens)
        self._ngram_windows[: self._padded_tokens] = self._decoder.find_ngram_windows(self._cache, tokens)

    def _forward(self) -> None:
        token_count = self._padded_tokens
        embeddings = None if self._ngram_embeddings is None else self._ngram_embeddings[:token_count]
        hidden, taps = self._decoder.run(self._cache, self._batch.read(token_count), self._tap_layers, embeddings)
        self._hidden[:token_count] = hidden
        if taps is not None:
            self._taps[:token_count] = taps

    def sample(self) -> None:
        self._run(("sample", self._padded_rows), partial(self._sample, self._padded_rows))

    def _sample(self, row_count: int) -> None:
        token_indices, record_indices = self._rows.on_device[:row_count].unbind(1)
        logits = self.logits[:row_count].copy_(self.compute_logits(token_indices))
        records = self._read_records(row_count)
        self._sampler.verify(logits, self._batch.ids[token_indices], record_indices.clone(), records)

    def _read_records(self, row_count: int) -> Tensor:
        return self._records.on_device[: self.count_records(row_count)]

    def compute_logits(self, token_indices: Tensor) -> Tensor:
        """Return the logits of the last pass's tokens at these indices, in fp32."""
        logits, _ = self._decoder.network.head(self._hidden[token_indices])
        if len(self._suppressed_ids):
            logits.index_fill_(1, self._suppressed_ids, -torch.inf)
        return logits.float()

    def write_context(self) -> None:
        if self._proposer is not None and self._tap_layers:
            self._run(("write_context", self._padded_tokens), self._write_context, self._padded_tokens)

    def _write_context(self) -> None:
        assert self._proposer is not None
        self._proposer.write_context(self._batch.read(self._padded_tokens), self._taps[: self._padded_tokens])

    def begin_tap_download(self, token_count: int) -> None:
        """Begin to fetch the taps of the pass's first tokens, if workers read any. The results must follow."""
        if self.host_taps.size:
            self._host_taps[:token_count].copy_(self._taps[:token_count], non_blocking=True)

    def _run(self, key: Hashable, part: Callable[[], None], token_count: int = 0) -> None:
        if self._uses_graphs and token_count <= MAX_GRAPH_TOKENS:
            self._graphs.run_or_capture(key, part)
        else:
            part()
