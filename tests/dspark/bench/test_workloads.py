"""The workloads beyond a greedy chat: sampled chats, and an agent's turn."""

from pathlib import Path

import pytest

from dspark.bench import agent_turn, peer_servers
from dspark.bench.cases import BenchPrompts, named_case
from dspark.bench.peer_servers import ComparedCapacity, RunningBenchServer
from dspark.errors import UserError
from tests.benchmarks.llama_servers import LLAMA, LlamaServer, Peer

pytestmark = pytest.mark.system

CAPACITY = ComparedCapacity(1, 2048)
MODEL = Path("m.gguf")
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
