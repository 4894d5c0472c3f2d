"""`dspark doctor --device cuda` passes a device that computes what the CPU does, and names one that does not."""

import pytest
import torch

from dspark.app.doctor import check_process, device_check
from dspark.app.doctor import machine as doctor
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.models.engines.on_torch.batched_attention import BatchedAttention
from dspark.sampling import device_rows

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
