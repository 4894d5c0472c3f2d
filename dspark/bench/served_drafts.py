"""Starts a server, and times its answers with and without speculative decoding, for `dspark bench report`.

Both the CPU report and the `--device` report use this. The *gain* is the speedup from drafts. A step's *serial time* is
its time outside the forward passes (see `serial_time`).
"""

import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from statistics import median

from dspark.app.instances import children
from dspark.bench.report import Log, format_figures, repeat_for
from dspark.bench.serial_time import PassLogs
from dspark.bench.streamed_completions import TimedCompletion, ask
from dspark.errors import UserError
from dspark.process.access.api_keys import KEY_VARIABLE
from dspark.process.children import child_processes
from dspark.process.children.child import Child
from dspark.process.children.link import ChildEvent, Message
from dspark.process.output.tables import Rows
from dspark.training.held_out import PROMPT_SETS, chat

ANSWER_TOKENS = 96
Arms = dict[bool, list[TimedCompletion]]
"""The answers to the same prompts: without drafts under the key False, and with drafts under True."""


def ask_both_ways(url: str, temperature: int, is_chat: bool, seconds: float, log: Log) -> Arms:
    """Have each prompt answered with and without drafts, in alternating order."""

    def answer(question: str, **fields: object) -> TimedCompletion:
        body = chat(question) if is_chat else {"prompt": f"Question: {question}\nAnswer:"}
        return ask(url, {**body, "temperature": temperature, **fields})

    log(f"answering with and without drafts at temperature {temperature}, for {seconds:.0f} s")
    prompts = PROMPT_SETS["people"]
    arms: Arms = {False: [], True: []}
    answer("Say hello.", max_tokens=16)  # the warm-up
    for repetition in repeat_for(seconds):
        prompt = prompts[repetition % len(prompts)]
        order = (True, False) if repetition % 2 == 0 else (False, True)
        for uses_drafts in order:
            # With a unique salt, an answer reuses nothing from an earlier answer.
            salt = f"{temperature} {repetition} {uses_drafts}"
            arms[uses_drafts].append(
                answer(prompt, max_tokens=ANSWER_TOKENS, dspark_speculate=uses_drafts, cache_salt=salt)
            )
    return arms


def tabulate_gains(arms_by_temperature: dict[int, Arms], logs: PassLogs | None = None) -> Rows:
    """Tabulate the speeds with and without drafts. The column of the serial time needs the `logs` of the passes."""
    header = ["temperature", "prompts", "alone, tokens/s", "with drafts", "gain", "tokens per step"]
    rows: list[Sequence[object]] = [[*header, "serial ms per step"] if logs else header]
    for temperature, arms in arms_by_temperature.items():
        tokens = {uses_drafts: sum(answer.completion_tokens for answer in arm) for uses_drafts, arm in arms.items()}
        undrafted_tok_s, drafted_tok_s = (
            tokens[uses_drafts] / sum(answer.total_s for answer in arm) for uses_drafts, arm in arms.items()
        )
        steps = tokens[True] - sum(answer.speculation.get("accepted", 0) for answer in arms[True])
        figures = format_figures(undrafted_tok_s, drafted_tok_s, drafted_tok_s / undrafted_tok_s, tokens[True] / steps)
        if logs:
            serial_ms = [ms for ms in logs.serial_ms_per_step(arms[True]) if ms is not None]
            figures.append(f"{median(serial_ms):.2f}" if serial_ms else "-")
        rows.append([temperature, len(arms[True]), *figures])
    return rows


@contextmanager
def serve(
    arguments: Sequence[str], log: Log, environment: Mapping[str, str] = os.environ, *, is_verbose: bool = False
) -> Iterator[str]:
    """Run `dspark serve` during the block, as the user would start it, and provide its URL. Raises UserError.

    `log` gets its output until it is ready. If `is_verbose`, it also gets its start-up lines and all later output.
    """
    options = ["--join-listen=off", "--port", "0", "--parent-pid", str(os.getpid()), *arguments]
    command = child_processes.module_command("dspark.cli", "serve", *options)
    # The key of the user's own servers would make this server refuse the benchmark's requests.
    environment = {name: value for name, value in environment.items() if name != KEY_VARIABLE}
    is_starting = True

    def show(line: str) -> None:
        if is_starting or is_verbose:
            log(line)

    def show_notice(message: Message) -> None:
        if is_verbose and message["event"] == ChildEvent.NOTICE:
            log(message["text"])

    server = Child(
        command,
        on_output=show,
        on_message=show_notice,
        stdin=subprocess.DEVNULL,
        stderr=subprocess.STDOUT,
        env=environment,
    )
    try:
        ready_message = server.wait_ready()
        if ready_message is None:
            raise UserError(f"`dspark serve` has ended ({server.explain_end()}): see its last lines")
        is_starting = False
        yield ready_message["url"]
    finally:
        children.stop(server)
