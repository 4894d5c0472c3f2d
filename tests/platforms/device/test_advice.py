"""What the commands tell the owner of a GPU: whether the GPU is used, and what helps if it cannot be."""

import pytest
import torch
import typer

from dspark.app.diagnostics import pool_table
from dspark.app.doctor import machine as doctor
from dspark.app.doctor import planning
from dspark.errors import UserError
from dspark.process.hardware.device_health import check_device
from dspark.startup.settings import ModelOptions, common
from tests.lab import fake_cuda


@pytest.mark.parametrize(
    ("worker", "depth", "explanation"),
    [
        ("up", 5, "the drafter runs inside the round"),
        ("none", 5, "drafts come from prompt lookup"),
        ("none", 0, "the target runs alone"),
    ],
)
def test_the_status_names_the_source_of_drafts_without_workers(worker, depth, explanation):
    assert pool_table.render({"worker": worker, "num_speculative_tokens": depth}) == f"no workers: {explanation}"


@pytest.mark.parametrize(
    ("device", "cards", "advice"),
    [
        ("cpu", [], "Try `dspark run`."),
        ("cpu", ["a card"], "`dspark doctor --device cuda`"),
        ("cuda:1", ["a card", "another"], "Try `dspark run --device cuda:1`."),
    ],
)
def test_the_doctor_leads_to_the_gpu(device, cards, advice):
    report = doctor.MachineDiagnosis(facts={"cuda_devices": cards}, choices={"device": device})
    assert advice in doctor.as_text(report).splitlines()[-1]


@pytest.mark.parametrize(("device", "is_reminded"), [("cpu", True), ("cuda", False)])
def test_a_plan_asks_for_the_device_only_if_none_is_given(tiny_pair, monkeypatch, device, is_reminded):
    monkeypatch.setattr(planning.process_setup, "prepare", lambda options: None)
    report = planning.examine(ModelOptions(str(tiny_pair.target), device), "24G", "24G")
    assert any("--device cuda" in finding for finding in report.findings) == is_reminded


def test_a_missing_card_is_told_apart_from_a_missing_driver():
    with fake_cuda.FakeCuda(devices=2), pytest.raises(UserError, match=r"torch sees only cuda:0, cuda:1$"):
        check_device("cuda:2")


@pytest.mark.parametrize(("build", "remedy"), [("13.2", "nvidia-smi"), (None, "dspark install torch")])
def test_a_missing_driver_is_told_apart_from_a_torch_for_cpus(monkeypatch, build, remedy):
    monkeypatch.setattr(torch.version, "cuda", build)
    with fake_cuda.FakeCuda(devices=0), pytest.raises(UserError, match=remedy):
        check_device("cuda")


def test_vllms_fp8_options_do_not_lead_to_values_that_a_gpu_refuses():
    with pytest.raises(typer.BadParameter, match=r"^leave it out for a checkpoint in FP8.*on a CPU"):
        common._check_quantization("fp8")
    with pytest.raises(typer.BadParameter, match="--device cuda"):
        common._check_kv_cache_dtype("fp8")
