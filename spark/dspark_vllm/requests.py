"""What the plugin keeps of a vLLM request, and what a step tells it about one."""

from __future__ import annotations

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

HOTTEST_DRAFTS = 4.0


class Computed(NamedTuple):
    """A step. Request i is in `slots[i]`, and has the rows from `starts[i]` to `starts[i + 1]`, of which the last
    `rejected[i]` are drafts that failed. sampled: 0 for a chunk inside a prompt.

    tokens, positions: by row. anchors: the last sampled token, by slot. skipped: by slot, how many of its first rows
    have brought no taps. pieces: runs of rows that have, each with its first row and each layer's taps.
    """

    slots: list[int]
    starts: list[int]
    sampled: list[int]
    rejected: list[int]
    tokens: list[int]
    positions: list[int]
    anchors: list[int]
    skipped: dict[int, int]
    pieces: list[tuple[int, list[Taps]]]

    def taps(self, start: int, end: int) -> list[Taps]:
        """Each layer's, of rows of one request."""
        for first, layers in reversed(self.pieces):
            if first <= start:
                return [layer[start - first : end - first] for layer in layers]
        raise IndexError(f"row {start} has brought no taps")


class Tokens(Sequence[int]):
    """A text in 4 bytes a token, where a list of ints takes 40. A slice is a list, which is digested fastest."""

    def __init__(self, tokens: Sequence[int]) -> None:
        self.ids = array("i", tokens)

    def __len__(self) -> int:
        return len(self.ids)

    def __getitem__(self, where: Any) -> Any:
        return self.ids[where].tolist() if type(where) is slice else self.ids[where]


@dataclass(slots=True)
class Request:
    """longest: how many tokens it may come to. computed: the position at which its next step should begin.

    lease: from its first step on, or from the start without taps. drafts: those not yet verified.
    owner: from `PrefixOwners`, for a drafter that reads tokens. seeded: it samples with the user's seed, so another
    request may have the same random numbers.
    """

    id: str
    tokens: Tokens
    longest: int
    lane: Lane
    temperature: float
    seed: int
    salt: Hashable
    computed: int
    seeded: bool
    owner: str | None = None
    lease: DraftLease | None = None
    drafts: list[int] | None = None


def new_request(data: Any, rows: bool, draft_temperature: float | None) -> Request | None:
    """From vLLM's `NewRequestData`; None for one that needs no drafts. rows: vLLM takes q, so drafts are sampled."""
    params = data.sampling_params
    # vLLM warms its kernels up with requests of nonsense. The ids of real ones never begin like theirs.
    if params is None or (data.req_id.startswith("_") and "warmup" in data.req_id):
        return None
    lane, hottest = (Lane.RATIO, HOTTEST_DRAFTS) if rows else (Lane.MATCH, MATCH_DRAFT_TEMPERATURE)
    if draft_temperature is None or not params.temperature:
        draft_temperature = min(params.temperature, hottest)
    return Request(
        id=data.req_id,
        tokens=Tokens(data.prefill_token_ids),
        longest=data.prompt_len + params.max_tokens,
        lane=lane if params.temperature else Lane.GREEDY,
        temperature=draft_temperature,
        seed=_draft_seed(params.seed),
        salt=_salt(data),
        computed=data.num_computed_tokens,
        seeded=params.seed is not None and params.temperature > 0,
    )


class PrefixOwners:
    """Tells which requests may share a prefix in a drafter's cache: those that share one in vLLM's.

    vLLM does not show a speculator `cache_salt`, but a request that hits its cache begins with another's first block.
    There is at most one entry for each of vLLM's blocks. A request has a list of blocks for each kind of layer, and
    those of recurrent layers and of sliding windows may begin with block 0, which stands for none.

    shared_from: a shorter hit lies in blocks of its own, whose entries are those of whoever had them before.
    """

    def __init__(self, shared_from: float = 1) -> None:
        self._shared_from = shared_from
        self._by_block: dict[int, str] = {}

    def of(self, data: Any) -> str:
        """The id of the request that has computed this one's first block. data: vLLM's `NewRequestData`."""
        own: str = data.req_id
        firsts = [blocks[0] for blocks in data.block_ids if blocks and blocks[0]]
        if data.num_computed_tokens < self._shared_from:
            self._by_block |= dict.fromkeys(firsts, own)
        owners = {self._by_block.get(block, own) for block in firsts}
        return owners.pop() if len(owners) == 1 else own


def shortest_shared_hit(vllm_config: Any) -> float:
    """From how many cached tokens on a request is known to begin with another's block.

    vLLM copies a block that is hit in part. A KV connector loads hits of any length into new blocks, and a speculator
    cannot tell those from local hits.
    """
    if vllm_config.kv_transfer_config is not None:
        return math.inf
    return int(vllm_config.cache_config.block_size * vllm_config.parallel_config.decode_context_parallel_size)


def _draft_seed(seed: int | None) -> int:
    """Independent of the numbers that vLLM judges with. Not from numpy's global generator, which ranks keep in step."""
    raw = secrets.token_bytes(8) if seed is None else hashlib.sha256(f"dspark drafts {seed}".encode()).digest()[:8]
    return int.from_bytes(raw, "little", signed=True)


def _salt(data: Any) -> Hashable:
    """What makes the taps of equal tokens differ."""
    adapter = data.lora_request.lora_name if data.lora_request else None
    embeddings = None if data.prompt_embeds is None else data.req_id
    return adapter, embeddings, *(feature.identifier for feature in data.mm_features)
