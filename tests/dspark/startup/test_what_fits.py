"""The published plans of a bare `dspark serve`, on hollow files of the real sizes. `-s` prints the tables.

DSPARK_TEST_LLAMA_SERVER names the program that the placement of experts is compared with. Its folder must also have
ggml-rpc-server, whose device takes the place of a card.
"""

import os
import re
import socket
import subprocess
from copy import replace
from functools import cache
from itertools import takewhile
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from dspark.app.doctor import planning
from dspark.app.serving.local_worker import free_port
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import library, messages
from dspark.models.engines.llama_cpp.rpc import servers
from dspark.models.engines.llama_cpp.setup import LlamaLoadSettings
from dspark.models.files.gguf_container import GgufContainer
from dspark.random_models import random_gguf
from dspark.startup import steps
from dspark.startup.memory_use import GIB
from dspark.startup.settings import ModelOptions
from dspark.startup.speculative import SpeculativeConfig
from dspark.targets.source import locate
from tests.support.described_target import DescribedTarget, serve
from tests.support.processes import wait_until
from tests.support.state_models import END

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_llama_cpp")]

LLAMA_SERVER = os.environ.get("DSPARK_TEST_LLAMA_SERVER")
BENCHMARKS = Path(__file__).parents[3] / "docs/reference/benchmarks.md"
MOE = "Qwen3.6-35B-A3B"
MACHINES = {
    "8 GB card": ("24G", "7G", ["Qwen3.5-9B", "Gemma 4 26B-A4B", MOE]),
    "12 GB card": ("24G", "11G", ["Gemma 4 12B", "Gemma 4 26B-A4B", MOE]),
    "16 GB card": ("24G", "15G", ["Qwen3.8-27B", "Gemma 4 26B-A4B", MOE]),
    "24 GiB of VRAM": ("24G", "24G", ["Qwen3.8-27B", "Gemma 4 31B", "Gemma 4 26B-A4B", MOE]),
    "busy 16 GB Mac": ("5.6G", "shared:10.7G", ["Qwen3.5-9B", "Gemma 4 12B"]),
    "busy 36 GB Mac": ("17G", "shared:27G", ["Qwen3.8-27B", "Gemma 4 31B"]),
    "8 GiB unified": ("8G", "shared", ["Qwen3.5-9B", "Gemma 4 12B"]),
    "22 GiB unified": ("22G", "shared", ["Qwen3.8-27B", "Gemma 4 31B"]),
    "CPU with 28 GiB": ("28G", None, ["Qwen3.8-27B", "Gemma 4 31B"]),
}
"""The values of --memory and --gpu-memory, and the models that are planned for them."""
ANSWER_HEADER = [1, 2, 3]


@pytest.fixture(scope="module")
def hollow(tmp_path_factory):
    @cache
    def write(name):
        path = tmp_path_factory.mktemp("hollow") / "model.gguf"
        shapes = random_gguf.published_sizes_of(name.lower().replace(" ", "-"), None)
        random_gguf.write(path, shapes, "Q4_K_M", lambda line: None, hollow=True)
        return path

    return write


def planned(path, memory, gpu_memory):
    """Return the pair as it would be loaded, its plan, and what start-up has said."""
    lines = []
    with patch("dspark.app.serving.cores.prepare"):  # this process has imported torch already
        pair, plan = planning.plan_for_machine(ModelOptions(str(path)), memory, gpu_memory, lines.append)
    steps.download(replace(pair, drafter=None), lines.append, plan.gpu_layers)  # this passes the plan to the engine
    return pair, plan, "\n".join(lines)


def weightless_server(pair, plan):
    """Return a target without weights that has the model's sizes, and the real engine around it."""
    fields = ("position_bytes", "slot_bytes", "saved_state_bytes", "saves_states", "rollback", "window", "shares_cells")
    target = DescribedTarget(**{name: getattr(pair.engine.description, name) for name in fields})
    return target, serve(
        target,
        slots=plan.shape.slots,
        max_context=plan.shape.max_context,
        kv_cache_tokens=plan.shape.kv_cache_tokens,
        prefix_cache_gib=plan.prefix_cache_gib,
        max_num_batched_tokens=pair.engine.prefill_chunk_tokens(),
    )


def message(random, tokens):
    return [*random.choices(range(5, 200), k=tokens - 1), END]


def tokens_computed_after_a_side_request(pair, plan):
    """Return the most prompt tokens that a turn computes, in a chat that grows to 20,000 or nearly the context."""
    random = Random(0)
    target, server = weightless_server(pair, plan)
    chat = message(random, 6000) + message(random, min(20_000, plan.shape.max_context - 1000) - 8200)
    computed = []
    for _ in range(3):
        chat += message(random, 600) + ANSWER_HEADER
        rows_before = target.rows
        answer = server.answer(chat, max_tokens=200).ids
        computed.append(target.rows - rows_before - (len(answer) - 1))
        chat += [*answer, END]
        server.answer(message(random, 300) + ANSWER_HEADER, max_tokens=8)
    return max(computed[1:])


def table_row(machine, name, pair, plan, computed):
    layers = plan.gpu_layers
    on_gpu = "nothing"
    if layers and layers.offloaded < layers.total:
        on_gpu = f"{layers.offloaded} of {layers.total} layers"
    elif layers:
        on_gpu = f"all but {layers.cpu_moe_layers} layers' experts" if layers.cpu_moe_layers else "all"
    drafter = "prompt lookup"
    if pair.drafter:
        drafter = "its MTP head" if pair.drafter.config.tap_width else "the 135M"
    bits = 8 if plan.has_int8_kv_cache else 16
    turn = f"{computed:,}" if plan.keeps_chat_cached else f"{computed:,}, with a warning"
    sizes = f"{plan.shape.max_context:,} | {bits} | {plan.shape.slots}"
    return f"| {machine} | {name} | {on_gpu} | {sizes} | {drafter} | {turn} |"


@pytest.mark.parametrize(
    ("machine", "name"), [(machine, name) for machine in MACHINES for name in MACHINES[machine][2]]
)
def test_a_published_plan_keeps_a_chat_cached_or_warns(hollow, machine, name):
    pair, plan, said = planned(hollow(name), *MACHINES[machine][:2])
    computed = tokens_computed_after_a_side_request(pair, plan)
    row = table_row(machine, name, pair, plan, computed)
    print(f"\n{row}")
    assert plan.fits
    assert (computed > 700) == ("will be recomputed after a side request" in said)
    assert row in BENCHMARKS.read_text("utf-8").splitlines()


def test_a_long_prompt_takes_few_passes_with_experts_on_the_host(hollow):
    pair, plan, _ = planned(hollow(MOE), "26G", "11G")
    assert LlamaLoadSettings.of(pair.engine.options).micro_batch_tokens == pair.engine.prefill_chunk_tokens()
    target, server = weightless_server(pair, plan)
    server.answer(message(Random(0), 20_000 - len(ANSWER_HEADER)) + ANSWER_HEADER, max_tokens=1)
    print(f"\n{target.rows:,} tokens in {target.passes} passes")
    assert target.passes <= 12


@pytest.mark.parametrize(("requested", "snapshots"), [(None, 3), (4, 4)])
def test_snapshots_that_the_drafter_does_not_need_leave_their_vram_to_experts(hollow, requested, snapshots):
    options = ModelEngineOptions(
        "llama.cpp", role="verifier", gpus=(EngineDevice("CUDA0", "a card", "gpu", GIB, GIB, "CUDA"),)
    )
    target = steps.describe(locate(str(hollow(MOE))), options)
    pair = steps.choose(target, SpeculativeConfig(num_speculative_tokens=requested), print, local_workers=1)
    assert pair.engine.description.rollback == pair.drafter.depth == snapshots


def host_bytes_per_token(path, log):
    """Return the weights that the CPU reads for one token, by where llama.cpp's loader says that it has put them."""
    file = GgufContainer(path)
    architecture = file.required("general.architecture")
    used_share = file.required(f"{architecture}.expert_used_count") / file.required(f"{architecture}.expert_count")
    devices = dict(re.findall(r"layer +(\d+) assigned to device (\w+)", log))
    assert devices
    host_layers = tuple(f"blk.{layer}." for layer, device in devices.items() if device == "CPU")
    overridden = re.findall(r"tensor (\S+) \(.*\) buffer type overridden to CPU", log)
    return sum(
        int(tensor.n_bytes) * (used_share if "_exps" in name else 1)
        for name, tensor in file.tensors.items()
        if name in overridden or name.startswith(host_layers)
    )


@pytest.fixture
def rpc_address():
    program = Path(LLAMA_SERVER).with_name("ggml-rpc-server")
    if not program.exists():
        pytest.skip("needs ggml-rpc-server beside llama-server")
    port = free_port()

    def is_listening():
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    command = [program, "--host", "127.0.0.1", "--port", str(port)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until(is_listening)
            yield f"127.0.0.1:{port}"
        finally:
            server.kill()


def load_log_of_llama_server(path, address, plan, margin_bytes):
    """Return the log of its real load, from the end of --fit until all tensors are placed."""
    options = f"--host 127.0.0.1 --port {free_port()} --rpc {address} -v --fit on --spec-type draft-mtp --no-repack"
    options += f" -c {plan.shape.kv_cache_tokens} -np {plan.shape.slots} --kv-unified --fit-target {margin_bytes >> 20}"
    command = [LLAMA_SERVER, "-m", path, *options.split()]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, errors="replace") as server:
        try:
            assert any("successfully fit params" in line for line in server.stderr)
            return "".join(takewhile(lambda line: "done_getting_tensors" not in line, server.stderr))
        finally:
            server.kill()


@pytest.mark.skipif(not LLAMA_SERVER, reason="llama-server is not named")
@pytest.mark.parametrize("vram_gib", [7, 11, 15])
def test_the_cpu_reads_about_as_much_as_with_llama_servers_fit(hollow, rpc_address, monkeypatch, vram_gib):
    path = hollow(MOE)
    pair, plan, _ = planned(path, "26G", f"{vram_gib}G")
    lines = []
    monkeypatch.setattr(messages, "watchers", [lines.append])
    try:
        (device,) = servers.get_proxy(rpc_address).devices
        library.LlamaWeights(path, LlamaLoadSettings.of(pair.engine.options), [device], headers_only=True)
    finally:
        servers.close_all()
    ours = host_bytes_per_token(path, "\n".join(lines))

    # The device reports all of the RAM. So what exceeds the card is added to the default margin of 1 GiB.
    margin_bytes = device.free - vram_gib * GIB + GIB
    theirs = host_bytes_per_token(path, load_log_of_llama_server(path, rpc_address, plan, margin_bytes))
    sizes = f"{vram_gib} GiB | {plan.shape.max_context:,} | {plan.shape.slots}"
    print(f"\n| {sizes} | {ours / 1e6:.0f} MB | {theirs / 1e6:.0f} MB | {ours / theirs:.2f} |")
    assert 0 < ours <= 1.1 * theirs
