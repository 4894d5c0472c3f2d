"""`dspark bench report --device`: checks that dspark works on a GPU, and writes a page to paste into an issue.

Invariants:

- This process never touches the GPU. Each check runs in a process of its own, and all of them within one deadline.
- Each result is shown and saved at once, and the page lists the checks that have not run yet.
- A check that has not run never counts as passed.
- Every text that comes from a check passes the `Redactor` on its way to the page. The terminal's lines do not.

A *listing* lists the drivers or an engine's GPUs, and precedes that engine's checks. The checks are:

- `dspark doctor`'s comparisons with the CPU, and a server with SmolLM2 that drafts in every step.
- On the engine `cuda`, that server's greedy and seeded texts must be equal with and without drafts, and in a batch.
- On llama.cpp, a server with a tiny random Qwen3.5, whose MTP head must draft.
- A worker's timed drafting, which must give all drafts. Its random weights have the size of `dspark_qwen3_4b_block7`
  on torch, and of Qwen3.5-4B's MTP head on llama.cpp.
- On torch, a timed NCCL all-reduce between two GPUs.
- In vLLM, SmolLM2-135M alone, with the plugin, and after its worker is killed. No request may fail.
"""

import re
import time
from collections import Counter
from collections.abc import Sequence
from copy import replace
from pathlib import Path

from dspark import __version__
from dspark.app.doctor.check_process import run_check
from dspark.app.doctor.checks import DoctorCheck, DoctorOutcome, DoctorVerdict
from dspark.bench import device_plan
from dspark.bench.device_plan import DeviceCheckGroup, DeviceCheckStep
from dspark.bench.machine_report import describe_machine
from dspark.bench.redaction import Redactor
from dspark.bench.report import Log
from dspark.process.files import shared_files
from dspark.process.output.tables import as_markdown

DEFAULT_LIMIT_S = 600.0
"""The report's default duration. With a longer duration, each check's time limit grows in proportion."""
_CLEANUP_S = 5.0
"""The time that is kept free for killing the last check, and for writing the page."""
_MIN_CHECK_S = 1.0
_MAX_LINE_CHARACTERS = 400
_MAX_DETAILS_CHARACTERS = 3000
"""The length of an error's output. It keeps a page of failures near the 65,536 characters that an issue can hold."""
_NOT_REACHED = DoctorOutcome(DoctorVerdict.NOT_CHECKED, "the report was stopped before this check had ended")
_OUT_OF_TIME = DoctorOutcome(DoctorVerdict.NOT_CHECKED, "the report's time ran out: give a larger --seconds")


class DeviceReport:
    """The checks of the GPU that `device` names, which all end within `limit_s`. Raises UserError for a wrong name.

    `target` is the user's model, to be served in place of SmolLM2. `groups` replace the usual checks.
    """

    def __init__(
        self, device: str, target: str | None, limit_s: float, groups: Sequence[DeviceCheckGroup] = ()
    ) -> None:
        self._deadline_s = time.monotonic() + limit_s - _CLEANUP_S
        self._limit_factor = max(1.0, limit_s / DEFAULT_LIMIT_S)
        self._device = device
        self._groups = groups or device_plan.plan(device, target)
        self._redactor = Redactor([target] if target else [])
        self._machine = describe_machine()
        self._listings: dict[str, DoctorOutcome] = {}
        self._outcomes = {_title(group, step): _NOT_REACHED for group in self._groups for step in group.steps}
        self.is_saved = False

    @property
    def has_passed(self) -> bool:
        """Whether the report has reached its end, no check has failed, and at least one has passed."""
        counts = self._count_verdicts()
        return counts[DoctorVerdict.PASSED] > 0 and counts[DoctorVerdict.FAILED] == 0 and not self._is_cut_short

    @property
    def _is_cut_short(self) -> bool:
        return any(outcome == _NOT_REACHED or _is_out_of_time(outcome) for outcome in self._outcomes.values())

    def run(self, output: Path, log: Log) -> None:
        """Run all checks. After each, log its result, and write the page so far to `output`.

        A pipe or a terminal gets only the last page, because it cannot take an earlier page back.
        """
        is_stream = output.exists() and not output.is_file()
        self._run_listing(device_plan.LIST_DRIVERS, log)
        for group in self._groups:
            self._run_listing(group.list_gpus, log)
        if not is_stream:
            self._save(output)
        for group in self._groups:
            for step in group.steps:
                title = _title(group, step)
                started_s = time.monotonic()
                outcome = self._run_step(group, step, log)
                self._outcomes[title] = outcome
                if not is_stream:
                    self._save(output)
                log(f"{title}: {outcome.verdict} ({time.monotonic() - started_s:.0f} s): {outcome.summary}")
        if is_stream:
            self._save(output)

    def _run_listing(self, check: DoctorCheck, log: Log) -> None:
        if check.title not in self._listings:
            self._listings[check.title] = self._run_in_time(check)
            log(f"{check.title}: {self._listings[check.title].summary}")

    def _run_step(self, group: DeviceCheckGroup, step: DeviceCheckStep, log: Log) -> DoctorOutcome:
        listing = self._listings[group.list_gpus.title]
        if step.obstacle:
            return DoctorOutcome(DoctorVerdict.NOT_CHECKED, step.obstacle)
        if listing.verdict is DoctorVerdict.FAILED:
            return DoctorOutcome(DoctorVerdict.NOT_CHECKED, "listing the GPUs has failed")
        if listing.verdict is not DoctorVerdict.PASSED:
            return DoctorOutcome(DoctorVerdict.NOT_CHECKED, listing.summary)
        if step.download:
            log(f"{_title(group, step)}: downloading the model, unless it is here")
            download = self._run_in_time(step.download)
            if download.verdict is DoctorVerdict.NOT_CHECKED:
                return download
            if download.verdict is not DoctorVerdict.PASSED:
                remedy = "get it with `dspark pull`, and run the report again"
                return DoctorOutcome(DoctorVerdict.NOT_CHECKED, f"the model is not here ({download.summary}): {remedy}")
        return self._run_in_time(step.check)

    def _run_in_time(self, check: DoctorCheck) -> DoctorOutcome:
        """Run a check. If the report's deadline cuts it short, it has not shown a hang, and so has not failed."""
        remaining_s = self._deadline_s - time.monotonic()
        if remaining_s < _MIN_CHECK_S:
            return _OUT_OF_TIME
        limit_s = check.limit_s * self._limit_factor
        outcome = run_check(replace(check, limit_s=min(limit_s, remaining_s)))
        if outcome.has_timed_out and remaining_s < limit_s:
            return replace(_OUT_OF_TIME, details=outcome.details)
        return outcome

    def _save(self, output: Path) -> None:
        page = self.as_page()
        if output.is_symlink() or (output.exists() and not output.is_file()):  # a rename would replace it
            output.write_text(page, "utf-8")
        else:
            shared_files.replace_text(output, page)
        self.is_saved = True

    def _list_results(self) -> dict[str, DoctorOutcome]:
        """Return the outcomes by their titles. A listing is no check, and counts only if it has failed."""
        failed_listings = {
            title: listing for title, listing in self._listings.items() if listing.verdict is DoctorVerdict.FAILED
        }
        return failed_listings | self._outcomes

    def _count_verdicts(self) -> Counter[DoctorVerdict]:
        return Counter(outcome.verdict for outcome in self._list_results().values())

    def describe_verdict(self) -> str:
        counts = self._count_verdicts()
        if counts[DoctorVerdict.FAILED]:
            verdict = "**FAILED.** Do not rely on this GPU for what has failed, and please report this page."
        elif not counts[DoctorVerdict.PASSED]:
            verdict = "**No verdict,** because no check could run."
        elif self._is_cut_short:
            verdict = "**Incomplete.** Nothing has failed, but the report ended before its last check."
        elif counts[DoctorVerdict.NOT_CHECKED]:
            verdict = "**Passed,** as far as the checks could run."
        else:
            verdict = "**Passed.**"
        totals = ", ".join(
            f"{counts[check_verdict]} {check_verdict}" for check_verdict in DoctorVerdict if counts[check_verdict]
        )
        return f"{verdict} In all: {totals}."

    def as_page(self) -> str:
        """Return the page in Markdown. The verdict comes last, where a terminal still shows it."""
        gpu_rows = [row for listing in self._listings.values() for row in listing.table[1:]]
        gpu_rows = [[name, self._format_line(value)] for name, value in gpu_rows]
        results = self._list_results()
        check_rows = [
            [title, f"**{result.verdict}**", self._format_line(result.summary)] for title, result in results.items()
        ]
        sections = {
            "The machine": as_markdown([*self._machine, *gpu_rows]),
            "Checks": as_markdown([["check", "result", "what it saw"], *check_rows]),
        }
        for title, outcome in self._outcomes.items():
            if outcome.table:
                sections[f"Speed ({title})"] = as_markdown(outcome.table)
        for title, outcome in (self._listings | self._outcomes).items():
            if outcome.details:
                sections[f"Output ({title})"] = self._format_block(outcome.details)
        sections["Verdict"] = self.describe_verdict()
        body = "".join(f"\n## {heading}\n\n{text}\n" for heading, text in sections.items())
        return f"# dspark {__version__} with --device {self._device}\n{body}"

    def _format_line(self, text: str) -> str:
        """Redact a text for a table's cell, where GitHub would take `<` for HTML, and `@` for a mention."""
        line = self._redactor.redact(text)[:_MAX_LINE_CHARACTERS]
        return line.replace("<", "&lt;").replace("@", "(at)")

    def _format_block(self, text: str) -> str:
        """Redact a text, and fence it as code. A long text loses its middle, since its end often holds the cause."""
        block = "\n".join(line[:_MAX_LINE_CHARACTERS] for line in self._redactor.redact(text).splitlines())
        if len(block) > _MAX_DETAILS_CHARACTERS:
            half = _MAX_DETAILS_CHARACTERS // 2
            block = f"{block[:half]}\n[...]\n{block[-half:]}"
        return f"```text\n{re.sub('`{3,}', '``', block)}\n```"


def _title(group: DeviceCheckGroup, step: DeviceCheckStep) -> str:
    return f"{group.engine}: {step.check.title}"


def _is_out_of_time(outcome: DoctorOutcome) -> bool:
    return _OUT_OF_TIME.summary in outcome.summary
