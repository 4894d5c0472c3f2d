"""The fuzzer's batches for the join protocol find nothing, and find each kind of escape when it is planted."""

import json
import re
from functools import partial

import pytest

from dspark_proto.join import messages, pairing, session, task
from tests.lab.fuzzing import Campaign, Finding, replay
from tests.lab.fuzzing.campaign import JOIN_EVERY


def tallies(batches):
    campaign = Campaign(1)
    for number in range(1, batches + 1):
        campaign.run(number * JOIN_EVERY - 1)
        yield campaign.tally


def test_both_ends_of_pairings_and_links_hold():
    *_, tally = tallies(12)
    assert [(one.kind, one.detail) for one in tally.findings] == []
    assert set(tally.by_code) == {"join_pairing", "join_guessing", "join_link"}
    assert tally.accepted + tally.refused == tally.frames > tally.mutated > 500


def wrapped(name, wrapper):
    honest = getattr(session.JoinSession, name)
    return session.JoinSession, name, lambda own, *given, **named: wrapper(honest, own, *given, **named)


def any_count(honest, own, frame, now_s):
    return honest(own, own._frames_received.to_bytes(4, "little") + frame[4:], now_s)


def any_window(honest, own, message):
    for stream in own._streams.values():
        stream.receive_credit = messages.WINDOW_BYTES
    return honest(own, message)


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("planted", "said"),
    [
        ((messages, "sanitize_text", lambda text: text[999]), "exception: in joining: IndexError"),
        ((pairing, "_proof", lambda *_: bytes(32)), "pairing"),
        ((pairing, "Invitation", partial(pairing.Invitation, tries=9)), "a guess too many"),
        ((session, "STREAMS_MAX", 65), "too many streams"),
        (wrapped("_on_stream_message", any_window), "streams or bytes"),
        (wrapped("receive", any_count), "out of sequence"),
        ((task, "WEIGHTS", re.compile(".*")), "names a path"),
    ],
)
def test_a_planted_bug_escapes_and_its_finding_runs_again(monkeypatch, planted, said):
    with monkeypatch.context() as patched:
        patched.setattr(*planted)
        finding = next(tally.findings[0] for tally in tallies(60) if tally.findings)
        again = Finding.from_json(json.loads(json.dumps(finding.to_json())))
        assert said in str(replay(again))
    assert replay(again) is None
