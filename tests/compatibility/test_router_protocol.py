"""The bytes that the router and the replicas of the last release exchange. In a rollout, both meet those of today.

The values are written out, because tests that import them would follow any change.
"""

import json

import pytest

from dspark.sampling.logprobs import TokenLogprob
from dspark_spark.engine.api import Delta, SpeculationStats
from dspark_spark.http import journal
from dspark_spark.requests import router_protocol
from tests.compatibility.added_fields import known_part

pytestmark = pytest.mark.system

FULL_DELTA = Delta(
    text="ab",
    token_ids=(7, 8),
    from_draft=(True, False),
    finish_reason="stop",
    stop_reason="c",
    cached_tokens=3,
    logprobs=(TokenLogprob(token_id=7, logprob=-0.5, rank=2, top=((9, -0.25),)),),
    prompt_logprobs=(TokenLogprob(token_id=5, logprob=-1.5, rank=4),),
    stats=SpeculationStats(
        lane="greedy",
        rounds=1,
        drafted=5,
        verified=4,
        accepted=3,
        target_only_steps=2,
        per_step_verified=(4,),
        per_step_accepted=(3,),
        forced=6,
        predicted=(7, 8),
        copied=(2, 1),
    ),
)
"""No field has its default, so its entry shows the place or the name of each."""
FULL_ENTRY = (
    b'[1,"ab",[7,8],[true,false],3,[[7,-0.5,2,[[9,-0.25]]]],[[5,-1.5,4,[]]],"stop","c",'
    b'{"lane":"greedy","rounds":1,"drafted":5,"verified":4,"accepted":3,"target_only_steps":2,'
    b'"per_step_verified":[4],"per_step_accepted":[3],"forced":6,"predicted":[7,8],"copied":[2,1]}]'
)


def test_the_headers_stay():
    assert router_protocol.SECRET_HEADER == b"x-dspark-relay"
    assert router_protocol.JOURNAL_HEADER == b"x-dspark-relay-journal"
    assert router_protocol.JOURNAL_BYTES_HEADER == b"x-dspark-relay-journal-bytes"


def test_the_entries_that_the_router_reads_stay():
    assert router_protocol.format_entry(router_protocol.PING) == b":\n"
    assert router_protocol.format_entry(router_protocol.END) == b":end\n"
    assert router_protocol.format_entry(router_protocol.FAILURE) == b":failure\n"
    assert router_protocol.DELTA_PREFIX == b"["


def test_a_replica_pings_as_often_as_a_released_router_expects():
    assert router_protocol.PING_INTERVAL_S <= 2


def test_a_released_heartbeat_and_delta_keep_their_meaning():
    received = journal.ResumeJournal(is_resumed=True)
    received.received += b"the origin\nheartbeat\n" + FULL_ENTRY + b"\n"
    heartbeat, entry = received.take_entries(choice_count=2)
    assert heartbeat is None
    assert entry.choice_index == 1
    assert entry.as_delta() == FULL_DELTA


def test_a_delta_is_written_as_it_was_released():
    released = json.loads(FULL_ENTRY)
    today = json.loads(journal.encode_delta(1, FULL_DELTA))
    assert known_part(today[: len(released)], released) == released
