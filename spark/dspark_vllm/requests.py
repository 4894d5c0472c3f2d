"""The plugin's state for each vLLM request, and the results of a vLLM step that update it.

A *lane* is an acceptance rule: RATIO is rejection sampling against the draft distribution q, MATCH verifies drafts
without q, and GREEDY is for temperature 0.
"""

import hashlib
import math
import secrets
from array import array
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from dspark.models.segments import Taps
from dspark_proto import Lane
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.engine.lanes import MATCH_DRAFT_TEMPERATURE

MAX_DRAFT_TEMPERATURE = 4.0


class VllmStepResults(NamedTuple):
    """The results of one vLLM step, on the host. A *row* is one token of the batch."""

    # By the request's index in the batch:
    slots: list[int]
    starts: list[int]  # its first row; a last entry holds the number of rows
    sampled: list[int]  # its number of sampled tokens, which is 0 for a prefill chunk inside a prompt
    rejected: list[int]  # how many of its last rows are rejected drafts
    # By row:
    tokens: list[int]
    positions: list[int]
    # By slot:
    anchors: list[int]  # the last sampled token
    skipped: dict[int, int]  # the number of leading rows whose taps were not copied

    tap_ranges: list[tuple[int, list[Taps]]]  # for each range of rows with taps: its first row, and each layer's taps

    def taps(self, start: int, end: int) -> list[Taps]:
        """Return each layer's taps for the rows from `start` to `end`, which belong to one request."""
        for first, layers in reversed(self.tap_ranges):
            if first <= start:
                return [layer[start - first : end - first] for layer in layers]
        raise IndexError(f"row {start} has brought no taps")


class CompactTokens(Sequence[int]):
    """A list of token ids in 4 bytes each, where a list of ints takes 40. A slice is a list, which hashes fastest."""

    def __init__(self, tokens: Sequence[int]) -> None:
        self.ids = array("i", tokens)

    def __len__(self) -> int:
        return len(self.ids)

    def __getitem__(self, where: Any) -> Any:
        return self.ids[where].tolist() if type(where) is slice else self.ids[where]


@dataclass(slots=True)
class TrackedRequest:
    """The plugin's state of one vLLM request."""

    id: str
    tokens: CompactTokens
    max_length: int  # in tokens, with the prompt
    lane: Lane
    temperature: float  # of the drafts
    seed: int  # of the drafts
    salt: Hashable  # keeps its cached taps apart from the taps of equal tokens under another LoRA adapter
    computed: int  # the position at which its next step should begin
    seeded: bool  # whether it samples with the user's seed, so that another request may have the same random numbers
    owner: str | None = None  # requests with the same owner may share a prefix on a worker (`PrefixOwners`)
    text_start: int = 0  # the first position that a drafter without taps reads
    lease: DraftLease | None = None  # exists from its first step on, or from the start if the drafter reads no taps
    drafts: list[int] | None = None  # the drafts that vLLM has yet to verify


def new_request(data: Any, rows: bool, draft_temperature: float | None) -> TrackedRequest | None:
    """Convert vLLM's `NewRequestData`, or return None if it needs no drafts. With `rows`, vLLM verifies against q."""
    params = data.sampling_params
    # Skip vLLM's warm-up requests. The id of a real request never begins like theirs.
    if params is None or (data.req_id.startswith("_") and "warmup" in data.req_id):
        return None
    lane, max_temperature = (Lane.RATIO, MAX_DRAFT_TEMPERATURE) if rows else (Lane.MATCH, MATCH_DRAFT_TEMPERATURE)
    if draft_temperature is None or not params.temperature:
        draft_temperature = min(params.temperature, max_temperature)
    return TrackedRequest(
        id=data.req_id,
        tokens=CompactTokens(data.prefill_token_ids),
        max_length=data.prompt_len + params.max_tokens,
        lane=lane if params.temperature else Lane.GREEDY,
        temperature=draft_temperature,
        seed=_draft_seed(params.seed),
        salt=_salt(data),
        computed=data.num_computed_tokens,
        seeded=params.seed is not None and params.temperature > 0,
    )


class PrefixOwners:
    """Decides which requests may share a prefix in a worker's cache: those that are known to share one in vLLM's.

    vLLM hides `cache_salt` from a speculator. But a request with a prefix cache hit begins with a KV block of an
    earlier request, its *owner*, which must have had the same salt. So this class records the owner of each first
    block. A request has one block list for each kind of layer, in which block 0 is vLLM's null block.

    A hit of fewer than `min_shared_hit_tokens` is in the request's own blocks, so the request becomes their owner.
    """

    def __init__(self, min_shared_hit_tokens: float = 1) -> None:
        self._min_shared_hit_tokens = min_shared_hit_tokens
        self._owner_by_block: dict[int, str] = {}

    def find_owner(self, data: Any) -> str:
        """Return the id of the request that computed this request's first block. `data` is vLLM's `NewRequestData`."""
        request_id: str = data.req_id
        first_blocks = [blocks[0] for blocks in data.block_ids if blocks and blocks[0]]
        if data.num_computed_tokens < self._min_shared_hit_tokens:
            self._owner_by_block |= dict.fromkeys(first_blocks, request_id)
        owners = {self._owner_by_block.get(block, request_id) for block in first_blocks}
        return owners.pop() if len(owners) == 1 else request_id


def shortest_shared_hit(vllm_config: Any) -> float:
    """Return the shortest prefix cache hit that is known to begin with another request's block.

    vLLM copies a block that is hit in part. A KV connector loads hits of any length into new blocks, and a speculator
    cannot tell those from local hits.
    """
    if vllm_config.kv_transfer_config is not None:
        return math.inf
    return int(vllm_config.cache_config.block_size * vllm_config.parallel_config.decode_context_parallel_size)


def _draft_seed(seed: int | None) -> int:
    """Return a seed that is independent of vLLM's draws. Avoid numpy's global generator, which ranks keep in sync."""
    raw = secrets.token_bytes(8) if seed is None else hashlib.sha256(f"dspark drafts {seed}".encode()).digest()[:8]
    return int.from_bytes(raw, "little", signed=True)


def _salt(data: Any) -> Hashable:
    """Return what makes the taps of equal tokens differ, besides images."""
    adapter = data.lora_request.lora_name if data.lora_request else None
    embeddings = None if data.prompt_embeds is None else data.req_id
    return adapter, embeddings
