"""`dspark doctor --device cuda` passes a device that computes what the CPU does, and names one that does not."""

from functools import partial

import pytest
import torch

from dspark.app.doctor import check_process, cuda_check, device_check, model_doctor, planning
from dspark.app.doctor import machine as doctor
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.engines.on_torch.batched_attention import BatchedAttention
from dspark.sampling import device_rows
from dspark.startup.settings import ModelOptions

pytestmark = pytest.mark.system


@pytest.fixture
def findings(monkeypatch):
    """Of the device alone. Its checks run in this process, which has the mock and the planted faults."""
    monkeypatch.setattr(check_process, "run_check", lambda check: check_process._call(check.function, check.arguments))
    monkeypatch.setattr(doctor, "_check_transports", lambda report: None)
    monkeypatch.setattr(doctor.cores, "prepare", lambda placement: None)
    return lambda: doctor.examine("cuda")


@pytest.mark.slow
def test_the_stand_in_passes_every_check(gpu, findings):
    report = findings()
    assert report.usable, report.device
    assert sum(seen.endswith("in CUDA graphs") for seen in report.device.values()) == 3
    assert "the keys are not split, because Triton" in report.device["attention"]
    assert "tokens match the CPU's" in doctor.as_text(report)


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
def test_a_machine_without_a_card_is_told_so(findings):
    report = findings()
    assert not report.usable
    assert any(finding.startswith("--device cuda: ") for finding in report.findings)


@pytest.mark.expensive
def test_arithmetic_in_fp32_fails_the_rows_and_the_other_checks_still_run(gpu, findings, monkeypatch):
    monkeypatch.setattr(device_rows, "_exponentials", lambda values: values.float().exp().double())
    for check in "check_attention", "check_experts", "check_recurrent_layers", "compare_drafts":
        monkeypatch.setattr(device_check, check, lambda *_, **__: 1 / 0)
    report = findings()
    assert not report.usable
    assert report.device["rows and draws"].startswith("FAILED: a row of")
    assert report.device["greedy text"].startswith("96 tokens")
    assert report.device["rounds of a draft model"] == "FAILED: ZeroDivisionError: division by zero"


def test_wrong_attention_fails_its_check_and_the_greedy_text(gpu, tiny_pair, monkeypatch):
    honest = BatchedAttention.__call__
    monkeypatch.setattr(BatchedAttention, "__call__", lambda *given: honest(*given).flip(0))
    with pytest.raises(device_check.MismatchError, match="the text differs"):
        device_check.compare_greedy_text(tiny_pair.target, "cuda")
    with pytest.raises(device_check.MismatchError, match="heads of 128"):
        device_check.check_attention("cuda")


@pytest.mark.expensive
def test_a_product_that_is_slightly_off_fails_the_rounds(gpu, tiny_pair, monkeypatch):
    honest = DrafterNetwork.markov_bias

    def condition_on_previous(network, base, hidden, previous, state):
        return base + honest(network, previous) * (1.01 if base.is_cuda else 1), None

    monkeypatch.setattr(DrafterNetwork, "condition_on_previous", condition_on_previous)
    with pytest.raises(device_check.MismatchError, match="the CPU's"):
        device_check.compare_drafts(tiny_pair.target, tiny_pair.drafter, "cuda")


@pytest.mark.parametrize(
    ("fault", "missing", "seen"),
    [
        (None, None, "they and the sampler's match the reference"),
        ("the logits are wrong", None, "FAILED: the logits are wrong"),
        ("Triton does not run here", "Triton needs a C compiler", "not checked: Triton needs a C compiler"),
    ],
)
def test_kernels_that_cannot_be_used_are_a_finding_but_the_gpu_serves(gpu, findings, monkeypatch, fault, missing, seen):
    monkeypatch.setattr(doctor.checks, "list_torch_checks", lambda device: [])
    monkeypatch.setattr(cuda_check, "check_served_pair", lambda device: "passed")
    monkeypatch.setattr(cuda_check, "find_kernel_fault", lambda device: fault)
    monkeypatch.setattr(cuda_check.sampler_check, "check_kernels", lambda device: None)
    monkeypatch.setattr(cuda_check.triton_needs, "describe_missing", lambda: missing)
    report = findings()
    assert report.usable
    assert report.choices["engines_in_order"][:2] == ["cuda", "torch"]
    assert report.device["kernels of the engine cuda"].startswith(seen)
    assert any("on plain torch" in finding for finding in report.findings) == bool(fault)


def test_the_doctor_names_the_engine_of_a_model_and_plans_for_it(gpu, tiny_pair, monkeypatch):
    monkeypatch.setattr(doctor.cores, "prepare", lambda placement: None)
    assert model_doctor.examine(str(tiny_pair.target), "cuda", "auto").choices["engine"] == "cuda"
    facts = planning.examine(ModelOptions(str(tiny_pair.target)), "16G", "8G").facts
    assert (facts["engine"], facts["slots"], facts["tokens of all slots"]) == ("cuda", 256, 256 * 512)


@pytest.mark.expensive
def test_a_tiny_pair_is_served_with_the_same_texts_with_and_without_drafts(gpu, monkeypatch):
    """The mock has no kernels. In fp32, the reference's rounding is too small to change these texts."""
    monkeypatch.setattr(PagedTarget, "load", partial(PagedTarget.load, dtype=torch.float32))
    assert cuda_check.check_served_pair("cuda").startswith("greedy and seeded texts are the same")
