"""The jobs, with the most important first. Neighbours with the same model and capacity share servers.

A job with several peers lets them race in its first repetitions. `../RESULTS.md` says which settings have lost before.
All jobs take about two hours on two slow cores with AVX2.
"""

from collections.abc import Sequence
from functools import partial

from dspark.bench.peer_servers import ComparedCapacity
from dspark.errors import UserError
from tests.benchmarks.jobs.cold import Batch, RunOnce, ServerStart
from tests.benchmarks.jobs.quality import QualityJob
from tests.benchmarks.jobs.second_machine import PairedCompute, RemoteDrafter, Replicas
from tests.benchmarks.jobs.served import Chats, NextTurn, Passages, Prefill, Scoring, ToolCalls
from tests.benchmarks.jobs.testbed import TUNED_LLAMA, Job, Model, PeerSettings
from tests.benchmarks.llama_servers import IK, LLAMA
from tests.lab.two_hosts import Cable

_SMALL = Model("360M", "smollm2-360m-q8_0.gguf")
_SMALL_CHECKPOINT = Model("360M", "smollm2-360m")
_MEDIUM = Model("1.7B", "smollm2-1.7b-q8_0.gguf")
_MOE = Model("granite-3.1-1b-a400m", "granite-moe-q4_k_m.gguf")
_TOOL_USER = Model("granite-4.0-350m", "granite-350m-q8_0.gguf")
_EMBEDDER = Model("all-MiniLM-L6-v2", "minilm-f16.gguf")
_RERANKER = Model("ms-marco-MiniLM-L6-v2", "ms-marco-f16.gguf")

_IK = PeerSettings(IK.name, IK)
# The peers' own n-grams, a match of 12 tokens and 48 drafts, hardly ever match in a chat.
_IK_SHORT_NGRAMS = PeerSettings(
    f"{IK.name}, n-grams", IK, ("--spec-type", "ngram-simple:ngram_size_n=3,ngram_size_m=4,n_max=4")
)
_IK_LONG_NGRAMS = PeerSettings(
    f"{IK.name}, long n-grams", IK, ("--spec-type", "ngram-simple:ngram_size_n=4,ngram_size_m=15,n_max=15")
)
_LLAMA_LONG_NGRAMS = PeerSettings(
    f"{LLAMA.name}, long n-grams",
    LLAMA,
    ("--spec-type", "ngram-simple", "--spec-ngram-simple-size-n", "4", "--spec-ngram-simple-size-m", "15"),
)
_MAPPING_PEERS = (
    PeerSettings(f"{IK.name}, mapped", IK, ("--no-warmup",), is_tuned=False),
    PeerSettings(f"{LLAMA.name}, mapped", LLAMA, ("--no-warmup",), is_tuned=False),
)
"""The peers at their fastest start: they map the file, and neither copy nor repack it."""
_BOTH = (_IK, TUNED_LLAMA)
_CHAT_PEERS = (*_BOTH, _IK_SHORT_NGRAMS)
_EDIT_PEERS = (_IK_SHORT_NGRAMS, _IK_LONG_NGRAMS, _LLAMA_LONG_NGRAMS)

_GREEDY = Chats("people_t0", max_tokens=64)
_SAMPLED = Chats("people_chat", max_tokens=64)
_SIXTEEN_STREAMS = Chats("people_16_t0", max_tokens=32)
_ONE_TOKEN = RunOnce("Hi", max_tokens=1)
_SHORT_ANSWER = RunOnce("Write a long story about a lighthouse.", max_tokens=64)
_MANY_SLOTS = ComparedCapacity(slots=16, context=256)
_LONG_CONTEXT = ComparedCapacity(slots=1, context=4352)

_REMOTE_DRAFTER = RemoteDrafter("a remote drafter, at 1 ms", round_trip_ms=1)
_STAGE = PairedCompute("a pipeline stage, at 1,000 Mbit/s and 1 ms", "stages", Cable(1000, round_trip_ms=1))
_RANK = PairedCompute("a tensor-parallel rank, at 1,000 Mbit/s without added latency", "ranks", Cable(1000))
_REPLICA = Replicas("a replica behind the router")

_chat = partial(Job, headline="chat")
_start = partial(Job, peers=_MAPPING_PEERS, runs=3, headline="start")
_whole_run = partial(Job, headline=None)
_after_history = partial(Job, peers=(_IK,), runs=2, capacity=_LONG_CONTEXT, caches_prefixes=True)
_on_two_machines = partial(Job, capacity=ComparedCapacity(slots=1, context=1280))

JOBS: Sequence[Job | QualityJob] = (
    _chat("greedy-360m", "greedy chat", _SMALL, _GREEDY, _CHAT_PEERS, runs=4),
    _chat("sampled-360m", "sampled chat", _SMALL, _SAMPLED, _CHAT_PEERS, runs=5),
    Job("json", "JSON under a schema", _SMALL, Chats("json_t0", 96), _BOTH, runs=2),
    Job("edit", "code editing", _SMALL, Chats("edit_t0", 96), _EDIT_PEERS, runs=2),
    Job(
        "scoring",
        "scoring 256 tokens",
        _SMALL,
        Scoring(256),
        (_IK,),
        runs=2,
        note="The peers cannot score a prompt, so their time is only that of its prefill.",
    ),
    Job("4-streams", "4 streams", _SMALL, Chats("people_4_t0", 32), _BOTH, runs=2, capacity=_MANY_SLOTS),
    Job("16-streams", "16 streams", _SMALL, _SIXTEEN_STREAMS, _BOTH, capacity=_MANY_SLOTS),
    Job("long-prefill", "prefill of 2,048 tokens", _SMALL, Prefill(2048), (_IK,), capacity=_LONG_CONTEXT),
    _after_history("long-context", "chat after 4,000 tokens", _SMALL, NextTurn(4000, 64, prompt_set="people")),
    _after_history("cached-turn", "first token of a cached turn", _SMALL, NextTurn(4000, 1, prompt_set="self")),
    _whole_run(
        "batch",
        "a batch of 16 chats",
        _SMALL,
        Batch(16, 32),
        (_IK,),
        capacity=_MANY_SLOTS,
        note="A batch includes the start of `dspark run-batch`, or of the peer's server.",
    ),
    _start("run-360m", "start of `dspark run`", _SMALL, _ONE_TOKEN),
    _whole_run("answer-360m", "`dspark run` for 64 tokens", _SMALL, _SHORT_ANSWER, (*_MAPPING_PEERS, _IK)),
    _start("serve-360m", "start of `dspark serve`", _SMALL, ServerStart()),
    _start("run-1.7b", "start of `dspark run`", _MEDIUM, _ONE_TOKEN),
    _whole_run("answer-1.7b", "`dspark run` for 64 tokens", _MEDIUM, _SHORT_ANSWER, (*_MAPPING_PEERS, _IK)),
    _chat("greedy-1.7b", "greedy chat", _MEDIUM, _GREEDY, _BOTH, runs=2),
    _chat("sampled-1.7b", "sampled chat", _MEDIUM, _SAMPLED, (_IK,), runs=2),
    Job("prefill-1.7b", "prefill of 256 tokens", _MEDIUM, Prefill(256), (_IK,)),
    _on_two_machines("remote-drafter", "a chat", _MEDIUM, _GREEDY, runs=2, layout=_REMOTE_DRAFTER),
    _on_two_machines("stage-chat", "a chat", _MEDIUM, _GREEDY, runs=2, layout=_STAGE),
    _on_two_machines("stage-prefill", "prefill of 1,024 tokens", _MEDIUM, Prefill(1024), layout=_STAGE),
    _on_two_machines("rank-chat", "a chat", _MEDIUM, _GREEDY, runs=2, layout=_RANK),
    Job("replica", "16 streams", _SMALL, _SIXTEEN_STREAMS, layout=_REPLICA, capacity=_MANY_SLOTS),
    # ik_llama.cpp writes nonsense with this model.
    _chat("moe", "greedy chat, MoE", _MOE, _GREEDY, (TUNED_LLAMA,), runs=2),
    Job("tools", "a tool call", _TOOL_USER, ToolCalls(max_tokens=64), _BOTH),
    Job("embeddings", "embedding 32 passages", _EMBEDDER, Passages("minilm", 8, reranks=False)),
    Job("reranking", "reranking 40 passages", _RERANKER, Passages("ms-marco", 4, reranks=True)),
    QualityJob("quality-8-bits", _SMALL_CHECKPOINT, ("--quantization", "int8")),
    QualityJob("quality-packed16", _SMALL_CHECKPOINT, ("--quantization", "int8", "--dtype", "packed16")),
    QualityJob("quality-8-bit-kv", _SMALL_CHECKPOINT, ("--quantization", "int8", "--kv-cache-dtype", "int8")),
    QualityJob("quality-4-bits", _SMALL_CHECKPOINT, ("--quantization", "int4")),
)


def choose_jobs(names: Sequence[str]) -> list[Job | QualityJob]:
    """Return the jobs with these names, or all without any. Raises UserError."""
    known = [job.name for job in JOBS]
    if unknown := [name for name in names if name not in known]:
        raise UserError(f"--job {unknown[0]}: the jobs are {', '.join(known)}")
    return [job for job in JOBS if job.name in names or not names]
