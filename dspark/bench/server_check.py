"""The checks of `dspark bench report --device` that start a whole `dspark serve` on a GPU.

Each compares the greedy text with and without speculative decoding, and requires that drafts were really verified.
On the engine `cuda`, which promises equal bits, not even a near-tie may change a text.
`CannotCheckError` means that a check could not run here, and `MismatchError` that it has failed.
"""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from dspark.app.doctor.checks import CannotCheckError, DoctorOutcome, DoctorVerdict, MismatchError
from dspark.bench import greedy_answers, served_drafts
from dspark.bench.drafter_round import write_qwen_with_head
from dspark.bench.streamed_completions import ask_at_once, call
from dspark.errors import UserError
from dspark.models.engines import register
from dspark.models.engines.engine import AUTO, CUDA, LLAMA, ModelEngineOptions
from dspark.targets.source import open_target

_TINY_QWEN = {
    "embedding_length": 256,
    "feed_forward_length": 256,
    "attention.head_count": 2,
    "attention.head_count_kv": 1,
    "ssm.group_count": 2,
    "ssm.time_step_rank": 2,
    "ssm.inner_size": 256,
}
_SERVER_OPTIONS = ("--slots", "4", "--max-context", "1024", "--fixed-depth", "--draft-deadline-ms", "10000")
"""The options of every server. The last two make each step verify drafts, even where drafts are slower."""


def download(target: str, engine: str = AUTO) -> str:
    """Download a model unless it is here. Raises CannotCheckError if `engine` could not serve it on any device.

    This is a step of its own, so that neither a slow link nor the wrong kind of model looks like a fault of the GPU.
    """
    source = open_target(target)
    # The default dtype, "packed", does not exist on torch.
    options = ModelEngineOptions(engine, dtype="fp32") if engine == "torch" else ModelEngineOptions(engine)
    try:
        register.choose(source, options)
        register.read_tokenizer(source)
    except UserError as error:
        raise CannotCheckError(f"the model cannot be served ({error}): name another --target") from None
    return "the model is here"


def check_server(target: str, options: Sequence[str], is_smollm2: bool, timing_s: float) -> DoctorOutcome:
    """Serve a model, compare its greedy text with and without drafts, and time both for about `timing_s`.

    With `is_smollm2`, the model is known, so its drafter must work and its answer must make sense.
    """
    started_s = time.monotonic()
    with _serve_on_gpu(["--target", target, *options]) as (url, placement):
        startup_s = time.monotonic() - started_s
        comparison = _compare_greedy_text(url, needs_drafter=is_smollm2, expects_real_answers=is_smollm2)
        if call(url, "/version")["engine"]["engine"] == CUDA:
            comparison += f"; {check_equal_texts(url)}"
        # A user's model may have no chat template.
        arms = {
            temperature: served_drafts.ask_both_ways(url, temperature, is_smollm2, timing_s / 2, print)
            for temperature in (0, 1)
        }
    table = [[str(cell) for cell in row] for row in served_drafts.tabulate_gains(arms)]
    return DoctorOutcome(
        DoctorVerdict.PASSED, f"it starts in {startup_s:.0f} s, {placement}; {comparison}", table=table
    )


def check_equal_texts(url: str) -> str:
    """Require the same greedy and seeded texts with and without drafts, alone and in a batch."""

    def ask_all(temperature: int, has_drafts: bool, is_batched: bool) -> list[str]:
        fields = {"max_tokens": greedy_answers.ANSWER_TOKENS, "ignore_eos": True, "seed": 1, "temperature": temperature}
        fields |= {"dspark_speculate": has_drafts}
        salt = f"{temperature} {has_drafts} {is_batched}"
        bodies = [{**fields, "prompt": prompt, "cache_salt": salt} for prompt in greedy_answers.PROMPTS]
        batches = [bodies] if is_batched else [[body] for body in bodies]
        return [answer.text for batch in batches for answer in ask_at_once(url, batch)]

    for kind, temperature in (("greedy", 0), ("seeded", 1)):
        texts = {case: ask_all(temperature, *case) for case in product((False, True), repeat=2)}
        for (has_drafts, is_batched), actual_texts in texts.items():
            for expected, actual in zip(texts[False, False], actual_texts, strict=True):
                if actual != expected:
                    case = f"{'with' if has_drafts else 'without'} drafts, {'in a batch' if is_batched else 'alone'}"
                    raise MismatchError(f"a {kind} text changes {case}\n{expected!r}\n{actual!r}")
    return "greedy and seeded texts are equal with and without drafts, alone and in a batch"


def check_llama_mtp_head(options: Sequence[str]) -> str:
    """Serve a tiny random Qwen3.5 on llama.cpp with its MTP head, whose rejected drafts roll recurrent states back."""
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        target = write_qwen_with_head(Path(folder), _TINY_QWEN, vocab_size=1024)
        with _serve_on_gpu(["--target", str(target), "--drafter", "mtp", *options]) as (url, placement):
            return f"{placement}; {_compare_greedy_text(url, needs_drafter=True, expects_real_answers=False)}"


@contextmanager
def _serve_on_gpu(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Run a server during the block. Provide its URL, and a few words on where it computes."""
    start_lines: list[str] = []

    def log(line: str) -> None:
        start_lines.append(line)
        print(line)

    with served_drafts.serve([*arguments, *_SERVER_OPTIONS], log, is_verbose=True) as url:
        yield url, _describe_placement(url, start_lines)


def _describe_placement(url: str, start_lines: Sequence[str]) -> str:
    """Say where the server computes. Raises CannotCheckError if llama.cpp has left the whole model on the CPU."""
    facts = call(url, "/version")["engine"]
    if facts["engine"] != LLAMA:
        kernels = f" with the kernels {facts['kernels']}" if facts["engine"] == CUDA else ""
        return f"in {facts['dtype']} on {facts['device']}{kernels}"
    placement = re.search(r"(\d+) of \d+ layers on \w+", "\n".join(start_lines))
    if placement is None or int(placement[1]) == 0:
        raise CannotCheckError("the server has put no layer on the GPU: end the programs that hold its VRAM")
    return f"with {placement[0]}"


def _compare_greedy_text(url: str, *, needs_drafter: bool, expects_real_answers: bool) -> str:
    undrafted_answers = greedy_answers.ask_greedily(url, dspark_speculate=False, logprobs=2, cache_salt="alone")
    drafted_answers = greedy_answers.ask_greedily(url, cache_salt="drafted")
    if (
        expects_real_answers and "Paris" not in undrafted_answers[0].text
    ):  # nonsense can be the same with and without drafts
        raise MismatchError(f"the model continues {greedy_answers.PROMPTS[0]!r} with {undrafted_answers[0].text!r}")
    comparison = greedy_answers.compare(undrafted_answers, drafted_answers, "with drafts")
    # If its drafter dies, a server continues with prompt lookup, which must not pass this check.
    facts = call(url, "/version")["engine"]
    if facts["worker"] == "down" or (needs_drafter and facts["worker"] != "up"):
        raise MismatchError(f"the server has lost its drafter: {facts.get('worker_error', 'see its output')}")
    verified_tokens = sum(answer.speculation.get("verified", 0) for answer in drafted_answers)
    accepted_tokens = sum(answer.speculation.get("accepted", 0) for answer in drafted_answers)
    if not verified_tokens:
        error_type = MismatchError if needs_drafter else CannotCheckError
        raise error_type("the server answers, but has verified no drafts")
    if expects_real_answers and not accepted_tokens:
        raise MismatchError(f"none of {verified_tokens} draft tokens was accepted, so the drafter computes nonsense")
    return f"{comparison}; {accepted_tokens} of {verified_tokens} draft tokens were accepted"
