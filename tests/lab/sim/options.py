"""What one world is like: sizes, delays and kinds of faults, drawn from the seed so that a run is a swarm of worlds.

Times are chosen so that watchdogs fire in earnest: a delay may exceed every deadline.

A world's features include the source of drafts, adaptive depth, the prefix cache, a tight KV pool, a recurrent state,
ranks and pipeline stages.
"""

from copy import replace
from dataclasses import dataclass
from enum import StrEnum
from random import Random

from dspark.models.config import MAX_REPLAY_TOKENS
from dspark.startup.speculative import RejectionMethod
from dspark_proto import SupportPolicy
from dspark_spark.ranks.rank import REPLICATED, REQUESTS, VOCABULARY
from tests.lab.sim import faults
from tests.lab.sim.randomness import branch


class Source(StrEnum):
    """What drafts: a worker that reads taps, one that reads tokens and ends chains early, or prompt lookup alone."""

    TAPS = "taps"
    TOKENS = "tokens"
    COPIES = "copies"


@dataclass(frozen=True, slots=True)
class Options:
    """The configuration of one world. A pair of times gives the lowest and the highest.

    `request_groups`, `prefill_chunk`, `adaptive_depth` and `prefix_caching` are settings of the engines. Most worlds
    have a server's defaults.
    """

    groups: int
    """The number of Spark groups. Each has `ranks` ranks: see `pipelined`."""
    workers: int
    ranks: int
    slots: int
    request_groups: int | None
    vocab: int
    depth: int
    support: SupportPolicy
    max_in_flight: int
    credit_rows: int
    heartbeat_ms: int
    deadline_ms: int
    rank_deadline_ms: int
    delay_us: tuple[int, int]
    draft_us: tuple[int, int]
    forward_us: tuple[int, int]
    read_us: tuple[int, int]
    prompt_max: int
    tokens_max: int
    kinds: tuple[str, ...]
    fault_every: int
    """The number of rounds per fault."""
    rule: RejectionMethod
    direct: bool
    """Whether the transport writes draft distributions straight into staging."""
    refuses: bool
    """Whether a send to a dead worker fails at once, as on a socket whose peer has closed."""
    abort_permille: int
    watched: bool
    """Whether every event of the connections' ledgers is checked against the model."""
    prefill_chunk: int
    priorities: int = 1
    """The number of different priorities among the requests."""
    adaptive_depth: bool = True
    prefix_caching: bool = True
    sampler: str = VOCABULARY
    row_us: int = 0
    """The time that each anchor or draft adds to `forward_us`."""
    source: Source = Source.TAPS
    predictions: bool = False
    """Whether some requests bring a prediction."""
    period: int = 0
    """The number of positions after which the target's distributions repeat, or 0. Repetition makes prompt lookup pay.
    """
    translated: bool = False
    """Whether a worker that reads tokens has another tokenizer."""
    recurrent: bool = False
    """Whether the target has a recurrent state."""
    falls_back: bool = False
    """Whether rank 0 replaces a broken group by the whole target, and later that by a new group, keeping its requests.
    """
    final_norm: bool = False
    """Whether a worker that reads taps is an MTP head."""
    pooled: bool = False
    """Whether the KV pool has a quarter of the slots' size, and some KV transfers run out of memory."""
    chooses: bool = False
    """Whether worker 0 is local, so that the verifier chooses between it and any others."""
    pipelined: bool = False
    """Whether the ranks are pipeline stages. Otherwise two ranks are tensor-parallel, and split sampling by `sampler`.
    """
    overlaps: bool = False
    """Whether a GPU with a drafter of its own has two rounds in flight. No worker is asked, so the source is COPIES."""

    @property
    def keeps_requests(self) -> bool:
        """Whether the requests outlive a broken group, as they always do with pipeline stages."""
        return self.falls_back or self.pipelined

    @property
    def reads_tokens(self) -> bool:
        """Whether the worker gets every token, ends chains early, and has scopes."""
        return self.source is Source.TOKENS or (self.source is Source.TAPS and self.final_norm)

    @property
    def rollback(self) -> int | None:
        """The target's rollback. With a state it is that of dspark's engines, or just what the drafts need."""
        if not self.recurrent:
            return None
        return MAX_REPLAY_TOKENS if self.depth % 2 else self.depth

    @property
    def copies_own_text(self) -> bool:
        """Whether prompt lookup searches a request's text. As in a server, beside a worker it needs adaptive depth."""
        return self.source is Source.COPIES or self.adaptive_depth

    @property
    def context_max(self) -> int:
        """Positions that a session can come to."""
        return self.prompt_max + self.tokens_max + self.depth + 2

    @property
    def pool(self) -> int | None:
        """The engine's `kv_cache_tokens`."""
        return self.context_max * max(1, self.slots // 4) if self.pooled else None

    @property
    def shares_cells(self) -> bool:
        """Whether slots share the memory of a copied prefix, as on llama.cpp. Most worlds with a KV pool do."""
        return self.pooled and self.ranks == 1 and self.depth % 3 > 0


DENSE_EVERY = 3
"""Rounds per fault where the kinds are given."""
_STAGE_PERIOD = 17
_STAGE_COUNTS = {7: 2, 13: 3, 16: 4}
"""The number of pipeline stages in the worlds that have any, by the world's number modulo `_STAGE_PERIOD`."""


def draw_options(seed: int, world: int, kinds: tuple[str, ...] = ()) -> Options:
    """The options of one world of a run; `kinds` are used instead of drawn ones, with a fault every few rounds."""
    drawn = _drawn(seed, world)
    if stage_count := _STAGE_COUNTS.get(world % _STAGE_PERIOD):
        drawn = replace(drawn, ranks=stage_count, pipelined=True)
    group_size = max(2, drawn.ranks)  # for a world whose faults need several ranks
    if drawn.pooled:  # long prompts, small chunks and short answers make texts worth saving, and many of them
        drawn = replace(drawn, prompt_max=70, prefill_chunk=32, tokens_max=min(drawn.tokens_max, 90))
    # A forged OPEN can raise a worker's generation above its verifier's, which no honest trace does.
    drawn = replace(drawn, watched=drawn.watched and "forge" not in (kinds or drawn.kinds))
    if drawn.source is Source.COPIES and world % 2 and not kinds:  # its faults are stops, aborts and preemptions
        drawn = replace(drawn, kinds=(), workers=1, ranks=1, pipelined=False, rule="block")
        return replace(drawn, overlaps=True, abort_permille=100, adaptive_depth=True, prompt_max=40)
    if drawn.source is Source.COPIES and set(kinds) <= set(faults.RANK_KINDS):  # no link is used, so none is hurt
        drawn = replace(
            drawn, kinds=faults.RANK_KINDS, workers=1, ranks=group_size, period=1, vocab=min(drawn.vocab, 12)
        )
    elif drawn.source is Source.COPIES:
        drawn = replace(drawn, source=Source.TOKENS)
    if kinds:
        ranks = group_size if set(kinds) & set(faults.RANK_KINDS) else drawn.ranks
        return replace(drawn, kinds=kinds, fault_every=DENSE_EVERY, ranks=ranks)
    of_one_rank = tuple(kind for kind in drawn.kinds if kind not in faults.RANK_KINDS)
    if drawn.ranks == 1 and of_one_rank:
        return replace(drawn, kinds=of_one_rank)
    return replace(drawn, ranks=group_size)


def _drawn(seed: int, world: int) -> Options:
    rng = branch(seed, "world", world, "options")
    deadline_ms = rng.choice((30, 100, 200, 500))
    forward_us = rng.choice(((10_000, 30_000), (50_000, 150_000), (100_000, 300_000)))
    slots = rng.choice((1, 3, 6, 8, 8, 12))
    request_groups = rng.choice((None, None, min(slots, 2)))
    return Options(
        groups=rng.choice((1, 1, 2)),
        workers=rng.choice((1, 2, 2, 3)),
        ranks=2 if world % 4 == 3 else 1,
        slots=slots,
        request_groups=request_groups,
        vocab=rng.choice((8, 12, 16, 24, 32, 64)),
        depth=rng.randint(1, 4),
        support=rng.choice((SupportPolicy.K16, SupportPolicy.K16, SupportPolicy.DENSE)),
        max_in_flight=max(2, rng.randint(slots - 1, slots + 3)),
        # A window is spent once a step: one that holds less than what the slots add in a step starves them by design.
        credit_rows=rng.choice((8 * slots, 128, 1024)),
        heartbeat_ms=rng.choice((100, 300, 1000)),
        deadline_ms=deadline_ms,
        rank_deadline_ms=rng.choice((500, 1000)),
        delay_us=rng.choice(((20, 100), (50, 2000), (1000, 6000))),
        draft_us=rng.choice(((100, 400), (500, 3000))),
        forward_us=forward_us,
        read_us=rng.choice(((5, 20), (5, 20), (500, 4000))),
        prompt_max=rng.choice((3, 40, 70)),
        tokens_max=rng.choice((30, 90, 200)),
        kinds=_kinds(rng),
        fault_every=rng.choice((4, 6, 10, 20)),
        rule=rng.choice(("block", "standard", "standard")),
        direct=rng.random() < 0.25,
        refuses=rng.random() < 0.5,
        abort_permille=rng.choice((0, 5, 20)),
        watched=rng.random() < 0.15,
        prefill_chunk=rng.choice((8, 32, 256)),
        priorities=3 if world % 5 == 2 else 1,
        adaptive_depth=rng.random() < 0.8,
        prefix_caching=rng.random() < 0.9,
        row_us=forward_us[0] // 25,  # enough that some drafts are not worth their rows
        sampler=rng.choice((VOCABULARY, VOCABULARY, REQUESTS, REPLICATED)),
        source=Source.COPIES if world % 9 == 8 else Source.TOKENS if world % 3 == 1 else Source.TAPS,
        translated=world % 6 == 4,
        recurrent=world % 7 >= 5,
        falls_back=world % 5 in (1, 2, 4),
        final_norm=world % 15 == 12,
        pooled=world % 11 in (6, 7, 9, 10),
        chooses=world % 13 in (1, 7, 12),
        predictions=rng.random() < 0.5,
        period=rng.choice((0, 0, 1, 3)),
    )


def _kinds(rng: Random) -> tuple[str, ...]:
    """A subset: rare kinds come through only where frequent ones are absent."""
    share = rng.choice((0.2, 0.5, 1.0))
    chosen = tuple(kind for kind in faults.KINDS if rng.random() < share)
    return chosen or (faults.KINDS[rng.randrange(len(faults.KINDS))],)
