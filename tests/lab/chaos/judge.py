"""The verdict on a chaos run: checks answers against their undisturbed texts, and faults against their evidence.

Pure: takes what was recorded, decides, changes nothing. Every count that must be zero has its problems in words, so
that a failed run says why.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from dspark.bench.metrics_reading import MetricsReading
from dspark.soak.memory import MemoryRow
from tests.lab.chaos.catalogue import DISTRIBUTION_PROMPT, Lane
from tests.lab.chaos.client import Answer
from tests.lab.chaos.distribution import DistributionOutcome
from tests.lab.chaos.nemesis import Injected

SHOWN_PROBLEMS = 20
EXERCISED = {
    "verified_drafts": "spec_decode_num_verified_tokens_total",
    "accepted_drafts": "spec_decode_num_accepted_tokens_total",
    "cached_tokens": "prefix_cache_hits_total",
}
"""Keys of the result, and the endpoint's counters whose growth under the load they hold."""
COPIED = {
    "verified_copies": "spec_decode_num_copied_tokens_total",
    "accepted_copies": "spec_decode_num_accepted_copied_tokens_total",
}
"""The part of those drafts that came from prompt lookup."""
GUESSES = {"ahead_hits": "worker_ahead_hits_total", "ahead_misses": "worker_ahead_misses_total"}
"""The same for workers that work ahead. They do so only while they hold few requests, so one of each is enough."""
CHANGES = ("changes_to_own", "changes_to_joined", "moved_requests", "accepted_from_own", "accepted_from_joined")
"""The counts of a run with a joined machine. The faults decide who drafts how long, so one of each is enough."""
RANK_CHANGES = ("changes_to_alone", "changes_to_split")
"""The same for a run whose joined machines compute."""
IMAGES = ("new_images", "cached_images", "images_told_apart")
"""The counts of a run with images, from `count_images`. One of each is enough."""
DISK_TIER = ("stored_files", "evicted_files", "tokens_from_disk")
"""The same for a run whose prefix cache has a disk tier."""
_ONE_IS_ENOUGH = (*GUESSES, *CHANGES, *RANK_CHANGES, *IMAGES, *DISK_TIER)
ONE_IN = 50
"""A run shows nothing unless each other count has grown by one for so many tokens that were answered."""
_FIRST_TILE_END = 32
"""A position in the prompt of a chat about an image that lies after the image's first tile."""


@dataclass(frozen=True)
class Reference:
    """What a case answers when nothing is disturbed."""

    ids: tuple[int, ...]
    text: str
    prompt_tokens: int


@dataclass(frozen=True)
class Findings:
    """Everything that the verdict is based on.

    `leaks` describes what was still held after the end. `alarm` is the highest value of the acceptance alarm, or None
    if the endpoint never reported one. `deadline_s` applies to each request. `exercised` comes from the function of
    that name.
    """

    answers: Sequence[Answer]
    references: Mapping[str, Reference]
    deadline_s: float
    faults: Sequence[Injected]
    leaks: Sequence[str]
    memory: Sequence[MemoryRow]
    distribution: DistributionOutcome
    alarm: float | None
    exercised: Mapping[str, int]
    count_wrong: Callable[[Sequence[int], Sequence[int]], int] | None = None
    """A function of a prompt and an answer, which decides if the answer may rightly differ from its reference."""
    thread_failures: Sequence[str] = ()
    """The exceptions that have ended threads of the run itself. Their requests, faults or samples are missing."""


@dataclass
class Verdict:
    """Counts of what must be zero, requests by how they ended, and every problem in words."""

    counts: dict[str, int]
    problems: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        """Nothing was wrong."""
        return not self.problems

    def note(self, count: str, problem: str, by: int = 1) -> None:
        """Record a problem, and add `by` to its count."""
        self.counts[count] += by
        self.problems.append(f"{count}: {problem}")


COUNTS = (
    "requests",
    "completed",
    "cancelled",
    "failed",
    "wrong_tokens",
    "wrong_usage",
    "hung",
    "bad_200",
    "leaked",
    "faults",
    "faults_unverified",
)


def exercised(before: MetricsReading, after: MetricsReading, *, workers: bool, copies: bool) -> dict[str, int]:
    """Return the growth of the counts that these draft sources must show. Lookup drafts do not count for a worker."""
    counts = {key: int(after.total(name) - before.total(name)) for key, name in (EXERCISED | COPIED).items()}
    if workers:
        counts["accepted_from_workers"] = counts["accepted_drafts"] - counts["accepted_copies"]
    return {key: count for key, count in counts.items() if copies or key not in COPIED}


def count_images(answers: Sequence[Answer]) -> dict[str, int]:
    """Return the counts of `IMAGES`, among the answers that were completed.

    Images are told apart if the same question about them has other answers. Otherwise a mix-up would go unnoticed.
    """
    completed = [answer for answer in answers if answer.case.image is not None and answer.usage is not None]
    first_turns = [answer for answer in completed if not answer.case.follow_up]
    return {
        "new_images": sum(bool(answer.case.image_stamp) for answer in completed),
        "cached_images": sum(answer.cached_tokens >= _FIRST_TILE_END for answer in first_turns),
        "images_told_apart": max(len({tuple(answer.ids) for answer in first_turns}) - 1, 0),
    }


def judge(findings: Findings) -> Verdict:
    """Everything that was wrong."""
    verdict = Verdict(dict.fromkeys(COUNTS, 0))
    for answer in findings.answers:
        verdict.counts["requests"] += 1
        _check_answer(answer, findings, verdict)
    for fault in findings.faults:
        verdict.counts["faults"] += 1
        if not fault.ok:
            verdict.note("faults_unverified", f"{fault.planned.kind} on link {fault.planned.link}: {fault.problem}")
    for leak in findings.leaks:
        verdict.note("leaked", leak)
    verdict.problems += [f"the run is incomplete, because {failure}" for failure in findings.thread_failures]
    _check_run(findings, verdict)
    return verdict


def _check_answer(answer: Answer, findings: Findings, verdict: Verdict) -> None:
    name = f"{answer.case.key}{' (stream)' if answer.stream else ''}"
    took = None if answer.ended is None else answer.ended - answer.started
    if took is None or took > findings.deadline_s:
        verdict.note("hung", f"{name}: {'never ended' if took is None else f'took {took:.1f} s'}")
    elif answer.error is not None:
        verdict.note("failed", f"{name}: {answer.error}")
    elif answer.cancelled:
        verdict.counts["cancelled"] += 1
        _check_tokens(answer, findings, verdict, name)
    elif not answer.ids or answer.finish_reason is None:
        verdict.note("bad_200", f"{name}: {len(answer.ids)} tokens, finish reason {answer.finish_reason}")
    else:
        verdict.counts["completed"] += 1
        _check_tokens(answer, findings, verdict, name)
        _check_usage(answer, findings.references, verdict, name)


def _check_tokens(answer: Answer, findings: Findings, verdict: Verdict, name: str) -> None:
    """Compare the whole text with its reference, or only its beginning if the client disconnected."""
    if answer.case.lane is Lane.DISTRIBUTION:
        if len(answer.ids) != answer.case.max_tokens and not answer.cancelled:
            verdict.note("wrong_tokens", f"{name}: {len(answer.ids)} tokens, not {answer.case.max_tokens}")
        return
    right = findings.references[answer.case.key]
    expected = right.ids[: len(answer.ids)] if answer.cancelled else right.ids
    wrong = sum(seen != due for seen, due in zip(answer.ids, expected, strict=False))
    if wrong and findings.count_wrong and not isinstance(answer.case.prompt, str):
        wrong = findings.count_wrong(answer.case.prompt, answer.ids)
    wrong += abs(len(answer.ids) - len(expected))
    if wrong:
        verdict.note("wrong_tokens", f"{name}: {wrong} of {len(expected)} tokens", wrong)
    elif not answer.cancelled and tuple(answer.ids) == right.ids and answer.text != right.text:
        verdict.note("wrong_tokens", f"{name}: the tokens are right, the text is not")


def _check_usage(answer: Answer, references: Mapping[str, Reference], verdict: Verdict, name: str) -> None:
    is_sampled = answer.case.lane is Lane.DISTRIBUTION
    prompt = len(DISTRIBUTION_PROMPT) if is_sampled else references[answer.case.key].prompt_tokens
    expected = (prompt, len(answer.ids), prompt + len(answer.ids))
    if answer.usage != expected:
        verdict.note("wrong_usage", f"{name}: {answer.usage}, not {expected}")


def _check_run(findings: Findings, verdict: Verdict) -> None:
    """Check what no single answer shows: the distribution, memory, alarms, and that the run exercised enough."""
    if findings.distribution.broken:
        detail = findings.distribution.impossible or f"p = {findings.distribution.p}"
        verdict.note("wrong_tokens", f"first tokens of the ratio lane do not follow the target distribution: {detail}")
    for row in findings.memory:
        if not row.flat:
            verdict.problems.append(
                f"memory: {row.name} (pid {row.pid}) grew by {row.growth_mib:.1f} MiB, bound {row.bound_mib:.1f} MiB"
            )
    if findings.alarm != 0:
        verdict.problems.append(f"alarm: the acceptance alarm was {findings.alarm}, not 0")
    if not sum(drafted for answer in findings.answers for _, _, drafted in answer.arrivals):
        verdict.problems.append("nothing that was answered had been drafted: the run shows nothing")
    tokens = sum(len(answer.ids) for answer in findings.answers)
    for name, count in findings.exercised.items():
        is_too_low = count == 0 if name in _ONE_IS_ENOUGH else count * ONE_IN < tokens
        if is_too_low:
            verdict.problems.append(
                f"{name}: only {count} for {tokens} tokens that were answered: the run shows little"
            )
    if not findings.faults:
        verdict.problems.append("no fault was injected: the run shows nothing")
