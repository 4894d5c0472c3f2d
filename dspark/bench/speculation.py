"""`dspark bench spec`: measures the speedup of speculative decoding through HTTP.

An *arm* is one configuration, and a *case* is a workload on which the arms take turns (see `runner`).
With *work ahead*, a worker guesses how the verification will end, and drafts the next step meanwhile.

The baseline is the same `dspark serve`, asked with `dspark_speculate: false`, so only one model is loaded.

`--link-ms 0,1,5` adds remote drafters to every case, through a relay that adds those milliseconds to each round trip.
The verifier (`dspark spark`) and the worker are pinned to separate cores, and the worker gets one in four, but at least
one. On two cores, these are the arms, each of which is compared with `alone`:

- `alone`: The target has all cores, and nobody drafts.
- `speculative`: The drafter runs on those cores too, without a relay.
- `alone on 1 of 2 cores`: The target has only its share of the cores.
- `local on 1 of 2 cores`: The drafter runs on that share too.
- `remote, 1 ms`: The drafter runs on the other cores, with `--work-ahead off`.
- `ahead, 1 ms`: The same, with `--work-ahead on`.

Each of the last three is also compared with the arm before it, under the key `versus`. `ahead_hit_share` is the share
of the worker's guesses that were right. `speculation_report` lists the other keys.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from dspark.app.serving import standalone
from dspark.bench.cases import QUESTION_TOKENS, TARGET_ONLY, WARM_UP_TOKENS, BenchCase, BenchPrompts
from dspark.bench.peer_servers import ComparedCapacity, DsparkServer
from dspark.bench.remote_pair import PinnedServer, RemotePair, split_cores
from dspark.bench.runner import BenchArm, BenchRunner
from dspark.bench.speculation_report import ALONE, SPECULATIVE, WHOLE_TEXT, result_of
from dspark.errors import UserError
from dspark.training.held_out import PROMPT_SETS

CASES = (BenchCase("t0", 1), BenchCase("t1", 1, temperature=1.0))


@dataclass(frozen=True, slots=True)
class BenchOptions:
    """The options of `dspark bench spec`. `target` and `speculative` (a JSON config) go to `dspark serve`.

    A case with one request is measured `prompts` times. The others take much longer, and are measured `repetitions`
    times. `arguments` go to every verifier, `local_arguments` only to `dspark serve`, and `worker_arguments` to remote
    drafters, whose round trips take `delays_ms` longer. `whole_text` adds a server without a draft context window.
    """

    target: str
    speculative: str
    prompts: int
    max_tokens: int
    prompt_set: str = "self"
    cases: Sequence[BenchCase] = CASES
    repetitions: int = 3
    max_context: int = 1024
    arguments: Sequence[str] = ()
    local_arguments: Sequence[str] = ()
    delays_ms: Sequence[float] = ()
    worker_arguments: Sequence[str] = ()
    whole_text: bool = False

    @property
    def capacity(self) -> ComparedCapacity:
        """The number of concurrent requests and the context length that suffice for every case."""
        chat_lengths = (case.history + QUESTION_TOKENS + self.max_tokens for case in self.cases if case.history)
        prefill_lengths = (case.prefill + WARM_UP_TOKENS for case in self.cases)
        agent_lengths = (case.source_tokens + case.answer_tokens for case in self.cases)
        context = max(self.max_context, *prefill_lengths, *chat_lengths, *agent_lengths)
        return ComparedCapacity(max(case.streams for case in self.cases), context)

    @property
    def verifier_arguments(self) -> list[str]:
        """The options of every verifier. Requests without a history share no prefix, even with the prefix cache on."""
        if any(case.history for case in self.cases):
            return ["--enable-prefix-caching", *self.arguments]
        return list(self.arguments)

    @property
    def facts(self) -> dict[str, object]:
        """The options that are recorded in the result."""
        sizes = {"prompt_set": self.prompt_set, "prompts": self.prompts, "max_tokens": self.max_tokens}
        return {"speculative_config": self.speculative, **sizes}

    def prompts_for(self, server: DsparkServer) -> BenchPrompts:
        """Return the run's prompts. A prefill case generates a few tokens, so that the drafter prefills too."""
        texts = PROMPT_SETS[self.prompt_set]
        return BenchPrompts(
            server.tokenize,
            texts,
            self.max_tokens,
            ignore_eos=False,
            prefill_answer_tokens=WARM_UP_TOKENS,
            tokenize_chat=server.tokenize_chat,
            chat_sampling=server.chat_sampling() if any(case.uses_chat_sampling for case in self.cases) else None,
        )


def run(options: BenchOptions, log: Callable[[str], None]) -> dict[str, Any]:
    """Run the benchmark, and return the result, whose keys `speculation_report` lists."""
    arguments = [*options.verifier_arguments, *options.local_arguments]
    local_server = DsparkServer("dspark serve", options.target, options.speculative, options.capacity, arguments)
    arms = [
        BenchArm(ALONE, local_server, TARGET_ONLY),
        BenchArm(SPECULATIVE, local_server),
        BenchArm("with prediction", local_server, predicts=True),
    ]
    if options.whole_text:
        config = json.dumps({**json.loads(options.speculative), "draft_reach": 0})
        whole_text_server = DsparkServer(
            "dspark serve, draft_reach 0", options.target, config, options.capacity, arguments
        )
        arms.append(BenchArm(WHOLE_TEXT, whole_text_server, versus=SPECULATIVE))
    if options.delays_ms:
        arms += _remote_arms(options)
    with BenchRunner(log) as runner:
        runner.start(*(arm.server for arm in arms))
        facts = local_server.facts()
        prompts = options.prompts_for(local_server)
        for case in options.cases:
            repetition_count = (
                min(options.prompts, len(prompts.texts(case))) if case.is_single_prompt else options.repetitions
            )
            runner.measure(case, arms, prompts, repetition_count)
    versus = {arm.name: arm.versus for arm in arms if arm.versus}
    return {**facts, **options.facts, **result_of(runner.record, versus)}


def _remote_arms(options: BenchOptions) -> list[BenchArm]:
    cores = split_cores()
    drafter = standalone.resolve_drafter(options.target, options.speculative)
    if drafter is None:
        raise UserError(
            "--link-ms: these drafts need no worker, and so no link: name a drafter in --speculative-config"
        )

    def pair(work_ahead: str) -> RemotePair:
        name = f"dspark spark, --work-ahead {work_ahead}"
        worker = ["--drafter", str(drafter.directory), "--work-ahead", work_ahead, *options.worker_arguments]
        return RemotePair(
            name, options.target, options.speculative, options.capacity, options.verifier_arguments, worker, cores
        )

    sequential = pair("off")
    ahead = pair("on")
    cores_label = f"on {len(cores.target)} of {len(cores.target) + len(cores.worker)} cores"
    alone_name = f"alone {cores_label}"
    local_name = f"local {cores_label}"
    server_args = options.target, options.speculative, options.capacity, options.verifier_arguments
    arms = [
        BenchArm(alone_name, sequential, TARGET_ONLY),
        BenchArm(local_name, PinnedServer(f"dspark serve {cores_label}", *server_args, cores), versus=alone_name),
    ]
    for delay_ms in options.delays_ms:
        name = f"remote, {delay_ms:g} ms"
        arms.append(BenchArm(name, sequential, prepare=partial(sequential.delay, delay_ms), versus=local_name))
        arms.append(BenchArm(f"ahead, {delay_ms:g} ms", ahead, prepare=partial(ahead.delay, delay_ms), versus=name))
    return arms
