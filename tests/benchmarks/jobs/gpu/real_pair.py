"""Times a real pair's chat: SmolLM2-135M and its drafter with dspark's defaults, beside llama.cpp on the same file."""

import os
from collections.abc import Sequence

from dspark.bench import served_drafts
from dspark.bench.chat_prompts import sample_questions
from dspark.bench.peer_servers import ComparedCapacity, RunningBenchServer
from dspark.targets.source import EMBEDDED, open_target
from tests.benchmarks.jobs.gpu.figures import OWN
from tests.benchmarks.jobs.gpu.setting import Fields, GpuSetting
from tests.benchmarks.llama_servers import LLAMA, LlamaServer, Peer

_QUESTIONS = 24
_ANSWER_TOKENS = 128
_SAMPLINGS = {"greedy": {"temperature": 0.0}, "sampled": {"temperature": 0.7, "top_p": 0.9}}


def time_chats(fields: Fields, program: str | None) -> str:
    """Return each program's tokens per second over whole answers, one at a time. `program` is llama-server."""
    setting = GpuSetting(**fields)
    questions = sample_questions(2 if setting.is_trial else _QUESTIONS)
    arguments = ["--target", EMBEDDED, "--engine", setting.engine, "--device", setting.device]
    with served_drafts.serve([*arguments, *setting.serve_arguments], setting.log, is_verbose=True) as url:
        server = RunningBenchServer(OWN, url)
        prompts = [server.tokenize(question) for question in questions]
        summaries = [_time_answers(server, OWN, prompts)]
    if program is not None:
        peer = Peer(LLAMA, program, ["--n-gpu-layers", "999"])
        llama = LlamaServer(peer, open_target(EMBEDDED).path, os.process_cpu_count() or 1, ComparedCapacity(1, 1024))
        try:
            llama.start()
            summaries.append(_time_answers(llama, LLAMA.name, prompts))
        finally:
            llama.stop()
    return "; ".join(summaries)


def _time_answers(server: RunningBenchServer, program: str, prompts: Sequence[list[int]]) -> str:
    figures = []
    for name, sampling in _SAMPLINGS.items():
        bodies = [{**sampling, "prompt": prompt, "max_tokens": _ANSWER_TOKENS} for prompt in prompts]
        # The first half warms up.
        answers = [server.ask_at_once([body])[0] for body in bodies][len(bodies) // 2 :]
        tokens = sum(answer.completion_tokens for answer in answers)
        steps = tokens - sum(answer.speculation.get("accepted", 0) for answer in answers)
        tokens_s = tokens / sum(answer.total_s for answer in answers)
        figures.append(f"{name} {tokens_s:.0f} tokens/s at {tokens / steps:.2f} a step")
    return f"{program}: {', '.join(figures)}"
