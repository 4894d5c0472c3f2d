"""The stand-in refuses what CUDA refuses, and its counts are those that one gets by hand."""

import threading

import numpy as np
import pytest
import torch

from dspark.models.engines.on_torch.staging import DeviceStaging, aligned_bytes
from tests.lab.fake_cuda import Counts, FakeCuda

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    "wrong",
    [
        lambda x: x + torch.ones(2),
        lambda x: x + torch.ones(2, device="cuda:1"),
        lambda x: torch.ones(2)[x.long()],
        lambda x: x.numpy(),
        lambda x: x.long() @ x.long(),
        lambda x: x.to("cuda:2"),
        lambda x: torch.multinomial(x, 1, generator=torch.Generator()),
    ],
)
def test_it_refuses_what_cuda_refuses(gpu, wrong):
    with pytest.raises((RuntimeError, TypeError), match=r"(?i)cuda"):
        wrong(torch.ones(2, device="cuda"))


def test_launches_copies_and_waits_are_counted(gpu):
    x = torch.tensor([1.0, 2.0], device="cuda")
    y = (x * 2).view(2, 1)
    y += 1
    assert y.device == torch.device("cuda", 0)
    assert y.cpu().tolist() == [[3.0], [5.0]]
    assert gpu.reset() == Counts(launches=2, blocking=2, uploads=1, downloads=1, bytes_up=8, bytes_down=8)
    for waits in (lambda: x[x > 1], lambda: x[[0]], x.nonzero, x[0].item, torch.cuda.synchronize):
        waits()
        assert gpu.reset().blocking == 1
    torch.ones(2).to("cuda", non_blocking=True)
    assert gpu.reset().blocking == 1, "only pinned memory spares the wait"


def test_a_forgotten_wait_shows(gpu):
    host = torch.zeros(2, pin_memory=True)
    host.copy_(torch.ones(2, device="cuda"), non_blocking=True)
    assert host.tolist() == [0, 0]
    torch.cuda.current_stream().synchronize()
    assert host.tolist() == [1, 1]
    host.to("cuda", non_blocking=True)
    host += 1
    with pytest.raises(RuntimeError, match="pinned memory was changed"):
        torch.cuda.synchronize()


def test_memory_is_that_of_the_living_tensors():
    with FakeCuda(capacity=1000) as gpu:
        view = (torch.ones(100, device="cuda") * 2)[:1]
        assert (gpu.memory, gpu.peak, torch.cuda.mem_get_info()) == (400, 800, (600, 1000))
        with pytest.raises(torch.OutOfMemoryError):
            torch.empty(151, device="cuda")
        del view
        assert gpu.memory == 0
    assert not torch.cuda.is_available() or torch.cuda.get_device_name() != "stand-in for CUDA"


def test_a_module_learns_on_the_device(gpu):
    layer = torch.nn.Linear(4, 1).to("cuda")
    optimizer, x, losses = torch.optim.AdamW(layer.parameters(), 0.05), torch.ones(3, 4, device="cuda"), []
    for _ in range(3):
        optimizer.zero_grad()
        losses.append((layer(x) - 9).square().mean())
        losses[-1].backward()
        torch.nn.utils.clip_grad_norm_(layer.parameters(), 1.0)
        optimizer.step()
    assert layer.weight.grad.is_cuda
    assert losses[-1] < losses[0]


def test_hooks_see_every_thread_and_can_repeat_a_call(gpu):
    x, calls = torch.ones(2, device="cuda"), []
    gpu.hooks.append(calls.append)
    thread = threading.Thread(target=lambda: x * 3)
    thread.start()
    thread.join()
    (call,) = calls
    x += 1
    with gpu.unseen():
        assert call.function(*call.args, **call.kwargs).tolist() == [6, 6]
    assert (call.effect, call.result.tolist()) == ("launch", [3, 3])


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_staging_takes_one_upload_and_one_wait(gpu, device):
    staging = DeviceStaging(device, aligned_bytes(3, 48, 0), aligned_bytes(3, 12))
    gpu.reset()
    for turn in range(2):
        flags, numbers, _ = staging.upload(np.ones(3, bool), np.arange(6).reshape(3, 2).T + turn, np.empty((0, 2)))
        flags, halves = staging.download(~flags, numbers.to(torch.bfloat16))
        assert not flags.any()
        assert (halves.astype(np.uint32) << 16).view(np.float32).tolist() == (
            np.arange(6).reshape(3, 2).T + turn
        ).tolist()
    each = 2 * (device == "cuda")
    assert (gpu.counts.uploads, gpu.counts.blocking, gpu.counts.pinned_allocations) == (each, each, 0)
    with pytest.raises(ValueError, match="does not fit"):
        staging.upload(np.zeros(999))


def test_staging_grows_if_asked_and_never_overwrites_a_running_upload(gpu):
    staging = DeviceStaging("cuda", grows=True)
    kept = [staging.upload(np.full(size, size))[0].clone() for size in (1, 2, 999)]
    assert [array.sum() for array in staging.download(*kept)] == [1, 4, 999 * 999]
