"""The drafting client without an engine: what it keeps of contexts, and what a real worker makes of them."""

import random
import runpy
from copy import replace
from pathlib import Path

import numpy as np
import pytest

from dspark.models.segments import Segment
from dspark_proto import Lane, prefix_digest
from dspark_spark.drafting.client import Ask, DraftClient
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.tap_store import BLOCK, TapStore
from tests.support.rig import CLOCK, Wire, build_rig, check_link_idle, load_parts

pytestmark = pytest.mark.usefixtures("retry_at_once")

TEXT = random.Random(0).choices(range(200), k=400)
TAPS = (np.random.default_rng(0).standard_normal((400, 128), np.float32).view(np.uint32) >> 16).astype(np.uint16)


def connect(parts, positions=1024, window=None, bare=True):
    wire = Wire(parts.worker(length=window or 256, step_deadline_ms=600_000, bare_tokens=bare))
    link = DraftLink("memory", parts.parameters(step_deadline_ms=60_000), 60_000, wire, CLOCK.now_ns)
    link.pump()
    link.pump()
    return DraftClient(parts.drafter, link, TapStore(positions, 128, positions), window=window), wire


def prefill(client, length, slot=0, first=0, computed=0, chunk=20, **options):
    """A request whose prompt is TEXT[first:length], with the token behind it sampled."""
    lease = client.begin(slot, TEXT[first:length], lane=Lane.RATIO, temperature=1.0, computed=computed, **options)
    for start in range(first + computed, length, chunk):
        client.context(lease, TAPS[start : min(length, start + chunk)], send=True)
    lease.tokens.append(TEXT[length])
    return lease


def opinion(client, lease):
    """The confidence of the first draft depends on the whole context, and on no random number."""
    return client.collect(client.ask([Ask(lease, 4)])).proposals[lease.slot].confidences[0]


def fresh_opinion(parts, length, first=0):
    client, _ = connect(parts)
    return pytest.approx(opinion(client, prefill(client, length, first=first)), abs=5e-5)


@pytest.mark.parametrize("computed", [64, 70])
def test_a_cached_prefix_drafts_like_a_fresh_one(parts, computed):
    client, _ = connect(parts)
    client.end(prefill(client, 85))
    assert client.contexts.count_cached_tokens(TEXT) == 80
    assert opinion(client, prefill(client, 90, computed=computed)) == fresh_opinion(parts, 90)
    assert +client.contexts.positions == {"restored": computed}


@pytest.mark.parametrize("computed", [64, 70])
def test_without_the_taps_of_a_prefix_the_context_begins_behind_it(parts, computed):
    client, _ = connect(parts)
    client.end(prefill(client, 85, salt="another adapter"))
    late = opinion(client, prefill(client, 90, computed=computed))
    assert late == fresh_opinion(parts, 90, first=computed)
    assert late != fresh_opinion(parts, 90)
    assert +client.contexts.positions == {"missed": computed}


def test_running_requests_share_the_memory_of_their_prefix(parts):
    client, _ = connect(parts)
    prefill(client, 64)
    prefill(client, 70, slot=1, computed=64)
    assert client.contexts.store.held_bytes == TAPS[:80].nbytes


@pytest.mark.parametrize(("chunk", "first"), [(20, 0), (200, 144)])
def test_a_prompt_larger_than_the_store_drafts_from_what_reached_the_worker(parts, caplog, chunk, first):
    client, _ = connect(parts, positions=64)
    assert opinion(client, prefill(client, 200, chunk=chunk)) == fresh_opinion(parts, 200, first)
    assert caplog.text.count("a request of 200 tokens do not fit into the tap memory") == 1


@pytest.mark.parametrize("bare", [True, False])
def test_a_request_drafts_in_every_round_far_beyond_the_workers_context(parts, bare):
    client, wire = connect(parts, window=64, bare=bare)
    lease = prefill(client, 200)
    assert wire.worker.counters.context_rows == (200 if bare else 200 - 160)
    for position in range(200, 290, 3):
        opinion(client, lease)
        lease.tokens.extend(TEXT[position + 1 : position + 4])
        client.context(lease, TAPS[position : position + 3])
    assert opinion(client, lease) == fresh_opinion(parts, 290, lease.start)
    client.end(lease)
    check_link_idle(client.link)


def test_a_drafter_with_sliding_windows_is_seeded_with_their_tail_only(parts):
    spec = parts.drafter.config
    drafter = replace(parts.drafter, config=replace(spec, network=replace(spec.network, windows=(20, 40))))
    client, wire = connect(replace(parts, drafter=drafter), bare=False)
    lease = prefill(client, 100)
    for position in range(100, 150, 5):
        opinion(client, lease)
        lease.tokens.extend(TEXT[position + 1 : position + 6])
        client.context(lease, TAPS[position : position + 5])
    assert wire.worker.counters.context_rows == 145 - 48
    wire.replace_worker(parts.worker(step_deadline_ms=600_000, bare_tokens=False))
    client.link._events.down("silent")
    client.link.pump()
    client.link.pump()
    opinion(client, lease)
    assert wire.worker.counters.context_rows == 150 - 96


@pytest.mark.parametrize("seed", range(6))
def test_every_request_keeps_its_own_taps_whatever_is_shared_and_evicted(parts, seed):
    def taps_of(tokens):
        return np.cumsum(tokens).astype(np.uint16)[:, None].repeat(128, 1)

    rng, leases = random.Random(seed), {}
    client, _ = connect(parts, positions=(8 + 6 * seed) * BLOCK, window=96 if seed % 2 else None)
    client.link._channel.up = False
    for _ in range(600):
        slot = rng.randrange(4)
        if (lease := leases.get(slot)) is None:
            tokens = TEXT[: rng.randrange(100)] + [rng.randrange(2)] * rng.randrange(1, 60)
            leases[slot] = client.begin(slot, tokens, computed=rng.randrange(len(tokens)) // 8 * 8 * rng.randrange(2))
        elif lease.context_end == len(lease.tokens):
            client.end(leases.pop(slot))
        else:
            client.context(lease, taps_of(lease.tokens)[lease.context_end :][: rng.randrange(1, 70)])
        for lease in leases.values():
            assert (
                bytes(lease.raw_taps(lease.start)) == taps_of(lease.tokens)[lease.start : lease.context_end].tobytes()
            )
            assert lease.start_digest == prefix_digest(lease.tokens[: lease.start])
            assert lease.digest == prefix_digest(lease.tokens[: lease.context_end])
    for lease in leases.values():
        client.end(lease)
    assert client.contexts.store.held_bytes == 0
    assert client.contexts.positions["restored"] > 0


def test_the_guides_example_writes_the_greedy_text_in_fewer_passes(packed_pair, tiny_worker, tmp_path):
    parts = load_parts(packed_pair.target, packed_pair.drafter)
    guide = (Path(__file__).parents[3] / "docs/reference/drafting-client.md").read_text("utf-8")
    (tmp_path / "example.py").write_text(guide.split("```")[1].removeprefix("python"))
    example, cache, passes = runpy.run_path(str(tmp_path / "example.py")), parts.model.new_cache(1, 128), []

    def forward(position, tokens):
        passes.append(position)
        rows, layers = list(range(len(tokens))), parts.drafter.config.target_layer_ids
        result = parts.model.forward(cache, [Segment(0, position, tokens)], tap_layers=layers, logit_rows=rows)
        return result.logits.argmax(-1).tolist(), result.taps

    with example["open_client"](str(packed_pair.target), str(packed_pair.drafter), [tiny_worker.endpoint]) as client:
        assert any(client.link.pump() or client.link.wait_up(0.05) for _ in range(1000))
        text = example["generate"](client, forward, TEXT[:20], 60)
    assert text[20:] == build_rig(parts).answer(TEXT[:20], max_tokens=40, speculate=False).ids
    assert len(passes) < 40
