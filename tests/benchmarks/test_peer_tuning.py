"""`dspark bench peers --tune`: the candidates, the heats, and the comparison with their winner."""

import json
from copy import replace

import pytest

from dspark.bench.cases import BenchPrompts, named_case
from dspark.bench.peer_servers import ComparedCapacity
from dspark.bench.streamed_completions import TimedCompletion
from dspark.errors import UserError
from tests.benchmarks import peer_tuning, peers_report
from tests.benchmarks import peers as peers_benchmark
from tests.benchmarks.llama_servers import IK, LLAMA, LlamaServer, Peer
from tests.benchmarks.peers_plot import Panel, merge_panels
from tests.support.stand_in_peer import stand_in

pytestmark = pytest.mark.system

CAPACITY = ComparedCapacity(1, 128)


@pytest.fixture
def gguf(tmp_path):
    (tmp_path / "tiny.gguf").write_bytes(b"GGUF")
    return tmp_path / "tiny.gguf"


def modes_for(peer, case):
    return [candidate.mode for candidate in peer_tuning.speculation_candidates(peer, named_case(case))]


def test_each_peer_gets_candidates_in_its_own_words(gguf, tmp_path):
    program = str(stand_in(tmp_path))
    llama = Peer.of(LLAMA, program, "", (), gguf)
    assert "draft-simple --spec-draft-n-max 2 --spec-draft-p-min 0.0" in modes_for(llama, "t0")
    assert ["probabilistic" in mode for mode in modes_for(llama, "t1")] == [False, True, True, True, False, False]
    assert modes_for(llama, "prefill_100") == [""]
    ik = Peer.of(IK, program, "", ["dspark", "ngram-mod:n_max=8"], gguf)
    assert modes_for(ik, "t0")[-2:] == ["dspark:n_max=6,p_min=0.5", "ngram-mod:n_max=8"]
    assert ik.modes["dspark"] == ["--spec-type", "dspark", "-md", str(gguf)]
    assert modes_for(ik, "4_t0") == [""], "it speculates only for a single request"
    assert [mode.partition(":")[0] for mode in modes_for(Peer(IK, program), "t0")] == ["", "ngram-simple", "ngram-mod"]


def test_the_search_finds_the_fastest_and_passes_over_a_candidate_that_does_not_start(gguf, monkeypatch):
    running = []

    def start(server):
        if "ngram-mod" in server.tuning:
            raise UserError("unknown type")
        running.append(server)
        assert len(running) <= peer_tuning.MAX_HEAT_SERVERS

    def ask(server, bodies, streams):
        seconds = 4.0 if "draft:n_max=3,p_min=0.3" in server.tuning else 8.0
        seconds += 1.0 if "--run-time-repack" in server.tuning else 0.0
        seconds += 2.0 if "off" in server.tuning else 0.0
        return (
            seconds,
            [TimedCompletion(0.1, seconds, len(body["prompt"]), body["max_tokens"], 0) for body in bodies],
            [],
        )

    monkeypatch.setattr(LlamaServer, "start", start)
    monkeypatch.setattr(LlamaServer, "stop", lambda server: server in running and running.remove(server))
    monkeypatch.setattr(LlamaServer, "ask", ask)
    monkeypatch.setattr(LlamaServer, "cpu_seconds", lambda server: 0.0)
    monkeypatch.setattr(LlamaServer, "wait_until_idle", lambda server: None)
    tuner = peer_tuning.PeerTuner(Peer.of(IK, "sh", "", (), gguf), gguf, 1, CAPACITY, lambda line: None)
    winner = tuner.find_fastest(named_case("t0"), BenchPrompts(lambda text: [1, 2], ["a", "b"], 8, ignore_eos=True))
    assert winner == peer_tuning.Candidate("", "draft:n_max=3,p_min=0.3")
    assert [len(heat) for heat in tuner.heats] == [4, 3, 3]
    assert tuner.heats[1]["repacked, ngram-mod"] == "unknown type"
    assert tuner.heats[2][str(winner)] == 2
    assert running == []


@pytest.mark.expensive
def test_a_run_shows_each_peer_with_its_defaults_and_tuned(packed_pair, gguf, tmp_path):
    options = peers_benchmark.PeersOptions(
        [Peer(LLAMA, str(stand_in(tmp_path)))],
        str(packed_pair.target),
        [gguf],
        packed_pair.speculative(3),
        ("hello there", "and you", "what"),
        peer_threads=1,
        repetitions=2,
        max_tokens=6,
        capacity=CAPACITY,
        cases=[named_case("t0")],
        serve_arguments=("--threads", "1"),
        tune=True,
    )
    result = json.loads(json.dumps(peers_benchmark.run(options, lambda line: None)))
    defaults, tuned = "llama-server with tiny.gguf, defaults", "llama-server with tiny.gguf, tuned"
    assert list(result["raw"]["t0"]) == ["dspark", defaults, tuned]
    assert result["defaults_ratio_t0"] > 0
    search = result["tuning"]["t0"][tuned]
    assert "invalid choice: 'off'" in json.dumps(search["heats"][-1]), "the mock refuses `-fa off`"
    assert f"{tuned}: {search['chosen']}" in peers_report.as_table(result)
    panel = Panel.of(result)
    assert {panel.pairs["t0"].peer, *panel.pairs["t0"].slower} == {"llama.cpp, defaults", "llama.cpp, tuned"}
    sampled = replace(panel, pairs={"t1": panel.pairs["t0"]})
    assert [list(merged.pairs) for merged in merge_panels([panel, sampled, panel])] == [["t0", "t1"], ["t0"]]
    with pytest.raises(UserError, match="leave out --starts"):
        replace(options, starts=1)
