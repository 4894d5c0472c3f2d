"""The workloads of `dspark bench peers` beyond a greedy chat, the peers that count, and the picture of them all."""

import json
import re
from pathlib import Path

import pytest

from dspark.bench import agent_turn, peer_servers
from dspark.bench.cases import BenchPrompts, named_case
from dspark.bench.peer_servers import ComparedCapacity, RunningBenchServer
from dspark.bench.record import Repetition
from dspark.bench.streamed_completions import TimedCompletion
from dspark.errors import UserError
from tests.benchmarks import peers_plot, peers_report
from tests.benchmarks.llama_servers import IK, LLAMA, LlamaServer, Peer
from tests.benchmarks.peers import PeersOptions
from tests.benchmarks.server_memory import MemoryRecord

pytestmark = pytest.mark.system

CAPACITY = ComparedCapacity(1, 2048)
MODEL = Path("m.gguf")
LLAMA_NAME = "llama-server with m.gguf"
IK_NAME = "ik_llama.cpp with m.gguf"
SAMPLING = {"temperature": 0.8, "top_k": 40, "top_p": 0.95, "min_p": 0.05}


def make_prompts(**options):
    return BenchPrompts(lambda text: list(text.encode()[::4]), ["a", "b"], 8, ignore_eos=True, **options)


@pytest.mark.parametrize(
    ("advice", "wanted", "samplers"),
    [
        (SAMPLING, SAMPLING, ["top_k", "temperature", "min_p", "top_p"]),
        ({}, {"temperature": 0.6, "top_k": 0, "top_p": 0.9, "min_p": 0}, ["temperature", "top_p"]),
    ],
)
def test_both_sides_get_the_sampling_of_our_own_chats(monkeypatch, advice, wanted, samplers):
    defaults = {"temperature": 0.6, "top_k": 0, "top_p": 0.9, "min_p": 0, "repeat_penalty": 1.1}
    properties = {"default_generation_settings": {"params": defaults}, "dspark_chat": {"sampling": advice}}
    monkeypatch.setattr(peer_servers, "call", lambda url, path: properties)
    prompts = make_prompts(chat_sampling=RunningBenchServer("ours").chat_sampling())
    peer = LlamaServer(Peer(LLAMA, "llama-server"), MODEL, 1, CAPACITY)
    requests = prompts.requests(named_case("foreign_4_chat"), 0)
    assert len(requests) == 4
    for request in requests:
        assert wanted.items() <= peer._adapted(request.body()).items()
        assert peer._adapted(request.body())["samplers"] == samplers
    (untruncated,) = prompts.requests(named_case("t1"), 0)
    assert peer._adapted(untruncated.body())["samplers"] == ["temperature"]


def test_each_turn_of_an_agent_reads_another_file_of_the_wanted_length():
    case = named_case("agent_2000_300")
    requests = [make_prompts().requests(case, repetition)[0] for repetition in range(len(agent_turn.TURNS))]
    assert len({tuple(request.tokens[:16]) for request in requests}) == len(requests)
    for request in requests:
        assert 1960 < len(request.tokens) <= 2000
        assert (request.max_tokens, request.ignore_eos, request.cached) == (300, True, False)
    for name, message in (("agent_5_300", "needs at least"), ("agent_900000_300", "of at most")):
        with pytest.raises(UserError, match=message):
            make_prompts().requests(named_case(name), 0)
    with pytest.raises(UserError, match="give --max-context 2300"):
        PeersOptions([Peer(IK, "ik")], "embedded", [MODEL], "", (), capacity=CAPACITY, cases=[case])


def test_naming_a_tuned_peers_settings_starts_no_other_server():
    def servers(*arguments):
        return Peer(IK, "ik", arguments).servers(MODEL, 1, CAPACITY, in_huge_pages=False)

    assert ["GLIBC_TUNABLES" in server.child.environment for server in servers()] == [False, False]
    (server,) = servers("--run-time-repack")
    assert server.name == f"{IK_NAME}, repacked"
    assert "GLIBC_TUNABLES" in server.child.environment


def make_result(case, llama_texts, ik_texts, **facts):
    """Return a result in which dspark is 3 times as fast as llama.cpp, and 1.5 times as fast as ik_llama.cpp."""

    def repetitions(rate, texts):
        return [Repetition(rate, 1, answers=[TimedCompletion(1, 2, 3, 4, 0, text=text)]) for text in texts]

    arms = {
        "dspark": repetitions(30, ["The sky is blue."] * len(ik_texts)),
        LLAMA_NAME: repetitions(10, llama_texts),
        IK_NAME: repetitions(20, ik_texts),
    }
    record = MemoryRecord({case: arms}, memory={name: [1] for name in arms})
    for repetition in range(len(ik_texts)):
        record.compare_texts(case, repetition)
    machine = {"cores": 2, "instruction_sets": ["avx2"], "processor": "Z80", "peer_threads": 2}
    run = {"target": MODEL.name, "peer_models": [MODEL.name], "turns": len(ik_texts), "max_tokens": 9}
    peers = {"peer_versions": {"llama.cpp": "b7", "ik_llama.cpp": "c3"}}
    return json.loads(json.dumps(machine | run | peers | facts | peers_report.result_of(record)))


ROUNDED = ["The sky is blue.", "The sky is azure.", "A clear sky", "The sky is blue."]
NONSENSE = ["ing ing ing", "The The The", "the of of", "The sky is is"]


@pytest.mark.parametrize(
    ("llama_texts", "ik_texts", "excluded"),
    [
        (ROUNDED, NONSENSE, [IK_NAME]),
        (ROUNDED, ROUNDED, []),
        (NONSENSE, NONSENSE, []),
        (ROUNDED[:2], NONSENSE[:2], []),
    ],
)
def test_a_peer_that_writes_nonsense_does_not_count(llama_texts, ik_texts, excluded):
    result = make_result("t0", llama_texts, ik_texts)
    assert result["excluded_peers"] == excluded
    assert result["ratio_t0"] == (3 if excluded else 1.5)
    assert (f"{IK_NAME} does not count" in peers_report.as_table(result)) == bool(excluded)
    panel = peers_plot.Panel.of(result)
    assert list(panel.pairs["t0"].slower) == ([] if excluded else ["llama.cpp"])
    assert ("wrote other text" in panel.method) == bool(excluded)


def test_runs_of_several_workloads_get_a_row_each(tmp_path):
    results = [
        make_result("chat", ROUNDED, ROUNDED, chat_sampling=SAMPLING),
        make_result("foreign_chat", ROUNDED, ROUNDED, chat_sampling=SAMPLING),
        make_result("agent_2000_300", ROUNDED[:1], ROUNDED[:1]),
        make_result("4_t0", ROUNDED[:3], ROUNDED[:3]),
        make_result("t0", ROUNDED, NONSENSE, target="moe.gguf"),
    ]
    peers_plot.draw(peers_plot.merge_panels([*map(peers_plot.Panel.of, results)]), tmp_path / "all.svg")
    texts = re.findall(r"<!-- (.*?) -->", (tmp_path / "all.svg").read_text("utf-8"))
    assert [texts.count(text) for text in ("m.gguf", "moe.gguf", "Chinese or Hindi,", "an agent reads")] == [1] * 4
    assert [text[:-1] for text in texts if text.endswith("\N{MULTIPLICATION SIGN}")] == [*["1.50"] * 4, "3.00"]
    caption = " ".join(texts)
    assert caption.count("Z80") == 1
    assert "m.gguf (agent_2000_300): 1 repetition." in caption
    assert "temperature 0.8, top_k 40" in caption
