"""Cuts a forward pass into *micro-batches*, so that several pipeline stages can work on it at the same time.

A *segment* is one request's consecutive tokens in the pass: a chunk of its prompt, or its last token and its drafts.
Both kinds are cut by the same rule. An image *span* is the tokens of one tile of an image.

The cuts change no bit of the results, because a token's results depend only on its own request. The cuts depend only on
the sizes of the segments, and never on a token's value.
"""

import math
from collections.abc import Iterator, Sequence
from copy import replace

from dspark.models.config import RING_SPARE_TOKENS, DecoderConfig
from dspark.models.engines.layer_ranges import count_products
from dspark.models.engines.packed.image_inputs import PADDING_TOKEN
from dspark.models.segments import ImageSpan, Segment

WEIGHT_READ_TOKENS = 4
"""The number of tokens that a CPU computes in about the time in which it reads a dense model's weights once."""
UNIT_TOKENS = 8
"""The sizes of micro-batches are multiples of this. The kernels take hardly less time for fewer tokens."""
_STAGES_PER_SPARE_BATCH = 4
"""One further micro-batch is in flight for this many pipeline stages, to hide the network's latency."""


def estimate_overhead_tokens(config: DecoderConfig) -> float:
    """Return the cost of one more micro-batch, in tokens. A MoE model reads far more weights than one token uses."""
    return WEIGHT_READ_TOKENS * sum(count_products(config, all_experts=True)) / sum(count_products(config))


def choose_size(token_count: int, stage_count: int, overhead_tokens: float) -> int:
    """Return the micro-batch size, in tokens, with which a pass over `token_count` tokens ends soonest.

    Each micro-batch reads the weights again, but filling the pipeline takes the time of `stage_count - 1` of them. So
    n micro-batches take (n + stage_count - 1) * (overhead_tokens + token_count / n). The square root minimizes that.
    """
    best_count = math.sqrt((stage_count - 1) * token_count / overhead_tokens)
    batch_count = max(1, min(round(best_count), token_count // UNIT_TOKENS))
    batch_tokens = UNIT_TOKENS * math.ceil(token_count / batch_count / UNIT_TOKENS)
    return min(batch_tokens, RING_SPARE_TOKENS)  # a sliding window's ring buffer takes no more in one pass


def max_in_flight_batches(stage_count: int) -> int:
    """Return how many micro-batches of a prompt are in the pipeline at once.

    One per stage keeps all stages busy, and a few more hide the network's latency. A new request waits for all of them.
    """
    return stage_count + math.ceil(stage_count / _STAGES_PER_SPARE_BATCH)


def split_pass(segments: Sequence[Segment], size: int, *, keeps_spans_whole: bool) -> list[list[Segment]]:
    """Divide the segments, in order, into micro-batches of up to `size` tokens.

    With `keeps_spans_whole`, no image span is cut, and a larger one gets a micro-batch of its own.
    """
    batches: list[list[Segment]] = [[]]
    free_tokens = size
    for segment in map(_strip_images, segments):
        spans = segment.images if keeps_spans_whole else ()
        end = segment.start + len(segment.tokens)
        # `rollback_floor` is how far back the segment may later be undone. Every part keeps it, for rejected drafts.
        rollback_floor = segment.start + 1 if segment.rollback_floor is None else segment.rollback_floor
        start = segment.start
        while start < end:
            cut = min(end, _avoid_spans(spans, start, start + free_tokens, may_overflow=not batches[-1]))
            if cut > start:
                tokens = segment.tokens[start - segment.start : cut - segment.start]
                batches[-1].append(Segment(segment.slot, start, tokens, rollback_floor, segment.images))
                free_tokens -= cut - start
                start = cut
            if start < end or free_tokens <= 0:
                batches.append([])
                free_tokens = size
    return batches if batches[-1] else batches[:-1]


def _avoid_spans(spans: Sequence[ImageSpan], start: int, cut: int, *, may_overflow: bool) -> int:
    """Move a cut out of an image span: to its start or, with `may_overflow` if that would leave no token, its end."""
    for span in spans:
        if span.start < cut < span.end:
            return span.end if span.start <= start and may_overflow else span.start
    return cut


def _strip_images(segment: Segment) -> Segment:
    """Return the segment without embeddings, and with a valid id for each image token. Only the host embeds."""
    if not segment.images:
        return segment
    tokens = list(segment.tokens)
    for index in _list_image_tokens(segment):
        tokens[index] = PADDING_TOKEN
    return replace(segment, tokens=tokens, images=[replace(span, embeddings=None) for span in segment.images])


def _list_image_tokens(segment: Segment) -> Iterator[int]:
    for span in segment.images:
        yield from range(max(span.start - segment.start, 0), min(span.end - segment.start, len(segment.tokens)))
