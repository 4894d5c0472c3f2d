"""The jobs of the table, in the order in which they run. Neighbours with the same model and capacity share servers.

A job with one peer has the engine and the settings that won earlier searches of `dspark bench peers --tune`. Where that
search was close or is missing, the job has several peers, which race in its first repetitions.

The weights are seconds of a run of about 20 minutes on two cores of Zen 3.
"""

from collections.abc import Sequence

from dspark.bench.peer_servers import ComparedCapacity
from dspark.errors import UserError
from tests.benchmarks.jobs.cold import Batch, RunOnce, ServerStart
from tests.benchmarks.jobs.served import Chats, NewImage, NextTurn, Passages, Prefill, Scoring, ToolCalls
from tests.benchmarks.jobs.testbed import TUNED_LLAMA, Job, Model, PeerSettings
from tests.benchmarks.llama_servers import IK, LLAMA

_SMALL = Model("360M", "smollm2-360m-q8_0.gguf")
_MEDIUM = Model("1.7B", "smollm2-1.7b-q8_0.gguf")
_LARGE = Model("SmolLM3-3B", "smollm3-3b-q4_k_m.gguf")
_MOE = Model("granite-3.1-1b-a400m", "granite-moe-q4_k_m.gguf")
_TOOL_USER = Model("granite-4.0-350m", "granite-350m-q8_0.gguf")
_VISION = Model("SmolVLM-256M", "smolvlm-256m-q8_0.gguf")
_EMBEDDER = Model("all-MiniLM-L6-v2", "minilm-f16.gguf")
_RERANKER = Model("ms-marco-MiniLM-L6-v2", "ms-marco-f16.gguf")
MODEL_FORMATS = "SmolLM3 and the MoE model are in Q4_K_M, the two MiniLMs are unquantised, and the others are in Q8_0."

_IK = PeerSettings(IK.engine, IK)
_IK_SHORT_NGRAMS = PeerSettings(
    f"{IK.engine}, n-grams", IK, "--spec-type ngram-simple:ngram_size_n=3,ngram_size_m=4,n_max=4"
)
_IK_LONG_NGRAMS = PeerSettings(
    f"{IK.engine}, long n-grams", IK, "--spec-type ngram-simple:ngram_size_n=4,ngram_size_m=15,n_max=15"
)
_LLAMA_LONG_NGRAMS = PeerSettings(
    f"{LLAMA.engine}, long n-grams",
    LLAMA,
    "--spec-type ngram-simple --spec-ngram-simple-size-n 4 --spec-ngram-simple-size-m 15",
)
_LLAMA_VISION = PeerSettings(LLAMA.engine, LLAMA, "-fa auto --mmproj '{models}/mmproj-smolvlm-256m-f16.gguf'")
_MAPPING_PEERS = (
    PeerSettings(f"{IK.engine}, mapped", IK, "--no-warmup", tuned=False),
    PeerSettings(f"{LLAMA.engine}, mapped", LLAMA, "--no-warmup", tuned=False),
)
"""The peers at their fastest start: they map the file, and neither copy nor repack it."""
_BOTH = (_IK, TUNED_LLAMA)
_CHAT_PEERS = (_IK, _IK_SHORT_NGRAMS)
_EDIT_PEERS = (_IK_SHORT_NGRAMS, _IK_LONG_NGRAMS, _LLAMA_LONG_NGRAMS)

_GREEDY = Chats("people_t0", max_tokens=64)
_SAMPLED = Chats("people_chat", max_tokens=64)
_ONE_TOKEN = RunOnce("Hi", max_tokens=1)
_SHORT_ANSWER = RunOnce("Write a long story about a lighthouse.", max_tokens=64)
_MANY_SLOTS = ComparedCapacity(slots=16, context=256)
_LONG_CONTEXT = ComparedCapacity(slots=1, context=4352)

JOBS = (
    Job("greedy-360m", "greedy chat", _SMALL, _GREEDY, _CHAT_PEERS, weight=45),
    Job("sampled-360m", "sampled chat", _SMALL, _SAMPLED, _CHAT_PEERS, weight=35),
    Job("json", "JSON under a schema", _SMALL, Chats("json_t0", 96), _BOTH, weight=25),
    Job("edit", "code editing", _SMALL, Chats("edit_t0", 96), _EDIT_PEERS, weight=40),
    Job(
        "scoring",
        "scoring 256 tokens",
        _SMALL,
        Scoring(256),
        (_IK,),
        weight=15,
        note="The peers cannot score a prompt, so their time is only that of its prefill.",
    ),
    Job("4-streams", "4 streams", _SMALL, Chats("people_4_t0", 32), _BOTH, weight=35, capacity=_MANY_SLOTS),
    Job("16-streams", "16 streams", _SMALL, Chats("people_16_t0", 32), (_IK,), weight=45, capacity=_MANY_SLOTS),
    Job("long-prefill", "prefill of 2,048 tokens", _SMALL, Prefill(2048), (_IK,), weight=75, capacity=_LONG_CONTEXT),
    Job(
        "long-context",
        "chat after 4,000 tokens",
        _SMALL,
        NextTurn(4000, max_tokens=64, prompt_set="people"),
        (_IK,),
        weight=85,
        capacity=_LONG_CONTEXT,
        caches_prefixes=True,
    ),
    Job(
        "cached-turn",
        "first token of a cached turn",
        _SMALL,
        NextTurn(4000, max_tokens=1, prompt_set="self"),
        (_IK,),
        weight=10,
        capacity=_LONG_CONTEXT,
        caches_prefixes=True,
    ),
    Job(
        "batch",
        "a batch of 16 chats",
        _SMALL,
        Batch(16, 32),
        (_IK,),
        weight=65,
        capacity=_MANY_SLOTS,
        note="A batch includes the start of `dspark run-batch`, or of the peer's server.",
    ),
    Job("run-360m", "start of `dspark run`", _SMALL, _ONE_TOKEN, _MAPPING_PEERS, weight=30),
    Job("answer-360m", "`dspark run` for 64 tokens", _SMALL, _SHORT_ANSWER, (*_MAPPING_PEERS, _IK), weight=35),
    Job("serve-360m", "start of `dspark serve`", _SMALL, ServerStart(), _MAPPING_PEERS, weight=30),
    Job("run-1.7b", "start of `dspark run`", _MEDIUM, _ONE_TOKEN, _MAPPING_PEERS, weight=45),
    Job("answer-1.7b", "`dspark run` for 64 tokens", _MEDIUM, _SHORT_ANSWER, (*_MAPPING_PEERS, _IK), weight=65),
    Job("greedy-1.7b", "greedy chat", _MEDIUM, _GREEDY, (_IK,), weight=65),
    Job("sampled-1.7b", "sampled chat", _MEDIUM, _SAMPLED, (_IK,), weight=50),
    Job("prefill-1.7b", "prefill of 256 tokens", _MEDIUM, Prefill(256), (_IK,), weight=40),
    Job("greedy-3b", "greedy chat", _LARGE, _GREEDY, (_IK,), weight=85),
    Job("sampled-3b", "sampled chat", _LARGE, _SAMPLED, (_IK,), weight=65),
    Job("foreign", "Chinese and Hindi", _LARGE, Chats("foreign_chat", 64), (_IK,), weight=80),
    Job("prefill-3b", "prefill of 256 tokens", _LARGE, Prefill(256), (_IK,), weight=50),
    Job("moe", "greedy chat, MoE", _MOE, _GREEDY, (TUNED_LLAMA,), weight=30),
    Job("tools", "a tool call", _TOOL_USER, ToolCalls(max_tokens=64), _BOTH, weight=35),
    Job(
        "image",
        "a new image",
        _VISION,
        NewImage((1024, 256)),
        (_LLAMA_VISION,),
        weight=65,
        note="A new image's time is nearly all in the encoder, which is llama.cpp's on both sides.",
    ),
    Job("embeddings", "embedding 32 passages", _EMBEDDER, Passages("minilm", 8, reranks=False), (), weight=35),
    Job("reranking", "reranking 40 passages", _RERANKER, Passages("ms-marco", 4, reranks=True), (), weight=30),
)


def choose_jobs(names: Sequence[str]) -> list[Job]:
    """Return the jobs with these names, or all without any. Raises UserError."""
    known = [job.name for job in JOBS]
    if unknown := [name for name in names if name not in known]:
        raise UserError(f"--job {unknown[0]}: the jobs are {', '.join(known)}")
    return [job for job in JOBS if job.name in names or not names]
