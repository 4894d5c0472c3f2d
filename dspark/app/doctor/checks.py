"""Defines a GPU check and its outcome, and lists the checks that `dspark doctor` and `dspark bench report` share.

A check names its function instead of importing it, so the process that lists checks never touches a GPU's driver.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum


class DoctorVerdict(StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    INCONCLUSIVE = "inconclusive"
    NOT_CHECKED = "not checked"


class MismatchError(Exception):
    """A check has seen a wrong result, such as a device that computes something else than the CPU."""


class CannotCheckError(Exception):
    """This machine lacks something that a check needs. The text says what, and how to get it."""


@dataclass(frozen=True, slots=True)
class DoctorCheck:
    """A call of `function`, which is written as `module:name`, with `arguments` that JSON can hold.

    The function returns what it saw, as a sentence or as a `DoctorOutcome`. It raises `CannotCheckError` if it cannot
    run, and any other exception is a failure.
    """

    title: str
    function: str
    arguments: Mapping[str, object] = field(default_factory=dict)
    limit_s: float = 120.0
    """The time after which the check counts as hung. It includes imports, and the compilation of kernels."""


@dataclass(frozen=True, slots=True)
class DoctorOutcome:
    """The result of a check. Its texts may quote errors, and so hold paths and names."""

    verdict: DoctorVerdict
    summary: str
    details: str = ""
    """The traceback and the last output of a check that has not passed."""
    table: list[list[str]] = field(default_factory=list)
    """What the check has measured or listed. The first row has the column titles."""
    has_timed_out: bool = False


def list_torch_checks(device: str) -> list[DoctorCheck]:
    """Return the comparisons of a CUDA device with the CPU. They use tiny random models, and download nothing."""
    functions = {
        "rows and draws": "check_draft_distributions",
        "attention": "check_attention",
        "experts": "check_experts",
        "recurrent layers": "check_recurrent_layers",
        "greedy text": "check_greedy_text",
        "rounds of a DSpark drafter": "check_dspark_drafter",
        "rounds of a draft model": "check_draft_model",
        "rounds of an MTP head": "check_mtp_head",
        "rounds of DeepSeek-V4's drafter": "check_deepseek_drafter",
    }
    return [
        DoctorCheck(title, f"dspark.app.doctor.device_check:{name}", {"device": device})
        for title, name in functions.items()
    ]


def list_cuda_checks(device: str) -> list[DoctorCheck]:
    """Return the checks of the engine `cuda`. They too use tiny random models."""
    functions = {"kernels of the engine cuda": "check_kernels", "rounds of the engine cuda": "check_served_pair"}
    return [
        DoctorCheck(title, f"dspark.app.doctor.cuda_check:{name}", {"device": device}, limit_s=300)
        for title, name in functions.items()
    ]
