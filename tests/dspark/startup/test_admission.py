"""What cannot be served is refused from its headers; the hub is the one on loopback."""

from dataclasses import asdict

import gguf
import numpy as np
import pytest
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.launcher import inspection
from dspark.app.serving import endpoints, model_setup
from dspark.app.serving.placement import place
from dspark.hub import download, header_only_model
from dspark.models.config import ModelConfigError
from dspark.models.description import ModelDescription
from dspark.models.engines.engine import ModelEngine, ModelEngineOptions
from dspark.models.engines.register import ENGINES
from dspark.random_models.gguf_writer import declare_tensor, new_gguf, stored_bytes
from dspark.startup.settings import ModelOptions, ParallelismOptions
from dspark.targets.outline import open_outline
from dspark.targets.source import locate, open_target
from tests.dspark.models.gguf_files import vocabulary_with, write_gguf
from tests.support.tiny_variants import write_packable_target

pytestmark = pytest.mark.system

GIB = 1 << 30


class DownloadBegins(BaseException):
    pass


def publish(hub, folder, extra=lambda writer: None, **split):
    write_gguf(folder / "m-Q8_0.gguf", extra, **split)
    hub.files = {file.name: file.read_bytes() for file in sorted(folder.glob("*.gguf"))}


def renamed(hub, old, new):
    hub.files = {name: content.replace(old, new) for name, content in hub.files.items()}


@pytest.fixture
def no_weights(monkeypatch):
    def fetch(listed, names, fetch=download.fetch):
        if any(name.endswith((".gguf", ".safetensors")) for name in names):
            raise DownloadBegins
        return fetch(listed, names)

    monkeypatch.setattr(download, "fetch", fetch)


@pytest.fixture
def memory(monkeypatch):
    """Sets what a machine has in all; next to nothing of it is free."""

    def set_to(size):
        monkeypatch.setattr("dspark.startup.memory.free_memory", lambda device, total=False: size if total else 1)

    return set_to


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        (b"llama", b"mamba", "mamba"),
        (b"gpt-2", b"new-2", "new-2"),
        (b"blk.3.ffn_up", b"blk.3.ssm_in", "blk.3.ssm_in"),
        (b"GGUF", b"FUGG", "does not begin with GGUF"),
    ],
    ids=["family", "tokenizer", "a tensor of the last part", "no GGUF"],
)
def test_a_gguf_is_refused_from_its_header(hub, tmp_path, no_weights, monkeypatch, old, new, reason):
    monkeypatch.setattr(header_only_model, "FIRST_BYTES", 500)
    publish(hub, tmp_path, split_max_tensors=15)
    with pytest.raises(DownloadBegins):
        open_target("org/Tiny:Q8_0")
    renamed(hub, old, new)
    with pytest.raises(ModelConfigError, match=reason) as refusal:
        open_target("org/Tiny:Q8_0")
    assert ("org/Tiny/m-Q8_0-00001" in str(refusal.value), hub.cache.exists()) == (True, False)


def test_a_directory_is_refused_for_its_tokenizer(hub, no_weights):
    hub.files["tokenizer.json"] = b"{}"
    with pytest.raises(ModelConfigError, match=r"org/Tiny/tokenizer\.json"):
        open_target("org/Tiny")


def test_tensors_that_belong_to_the_configuration_are_read(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(header_only_model, "FIRST_BYTES", 500)
    publish(hub, tmp_path, lambda writer: writer.add_tensor("rope_freqs.weight", np.arange(1, 9, dtype=np.float32)))
    located = locate("org/Tiny")
    assert not located.files.is_whole
    assert located.source.config == located.download().config


def test_a_mirror_without_ranges_is_not_refused(hub, tmp_path):
    publish(hub, tmp_path)
    hub.has_ranges = False
    assert open_target("org/Tiny").config.layers == 4


class MambaEngine(ModelEngine):
    def __init__(self, source, options):
        super().__init__(source, options)
        if source.file.container.required("general.architecture") != "mamba":
            raise ModelConfigError("it is no Mamba")

    description = ModelDescription(8, 8, 1, False, max_context=8, has_constant_pass_time=True, position_bytes=1)
    check_options = weight_bytes = _load = staticmethod(lambda *_: 0)


def test_a_worker_and_a_further_engine_admit_another_family(hub, tmp_path, no_weights, monkeypatch):
    publish(hub, tmp_path)
    renamed(hub, b"llama", b"mamba")
    with pytest.raises(DownloadBegins):
        open_outline("org/Tiny:Q8_0")
    monkeypatch.setitem(ENGINES, "mamba", f"{__name__}:MambaEngine")
    with pytest.raises(DownloadBegins):
        model_setup.open_engine(ModelOptions("org/Tiny:Q8_0", dtype="packed"))


def publish_large(hub, tmp_path):
    """A header for 17 GB of Q4_K, with the shapes of a Llama. The hub makes up the rest."""
    hidden, wide, layers, kind = 8192, 28672, 31, gguf.GGMLQuantizationType.Q4_K
    sizes = {"embedding_length": hidden, "feed_forward_length": wide, "block_count": layers, "context_length": 512}
    sizes |= {"attention.head_count": 64, "attention.head_count_kv": 64, "attention.layer_norm_rms_epsilon": 1e-5}
    in_layer = dict.fromkeys(("attn_q", "attn_k", "attn_v", "attn_output"), (hidden, hidden))
    in_layer |= {"ffn_gate": (wide, hidden), "ffn_up": (wide, hidden), "ffn_down": (hidden, wide)}
    shapes = {f"blk.{n}.{name}": shape for n in range(layers) for name, shape in in_layer.items()}
    shapes["token_embd"] = (288, hidden)
    vocabulary = vocabulary_with([f"<|{n}|>" for n in range(31)], "gpt-2", 256, 257)
    with new_gguf(tmp_path / "large.gguf", "llama", sizes, vocabulary) as writer:
        for name, shape in shapes.items():
            declare_tensor(writer, f"{name}.weight", kind, shape)
    total = sum(stored_bytes(kind, shape) for shape in shapes.values())
    hub.files = {"m-Q4_K_M.gguf": (tmp_path / "large.gguf").read_bytes(), "m-Q2_K.gguf": b"", "m-Q8_0.gguf": b""}
    hub.sizes = {"m-Q4_K_M.gguf": total + (1 << 20), "m-Q2_K.gguf": 10**10, "m-Q8_0.gguf": 2 * total}
    assert round(total / 1e9) == 17


@pytest.mark.parametrize(
    ("gib", "options", "ranks", "refusal"),
    [
        (23, {}, {}, None),
        (15, {}, {}, r"take 1[78]\.\d GB on the engine packed .* has 16\.1 GB: .* there are :m-Q2_K \(10\.0 GB\)$"),
        (15, {}, {"tensor_parallel_size": 2}, r"has 16\.1 GB on 2 ranks"),
        (15, {}, {"nnodes": 2, "master_addr": "127.0.0.1"}, None),
        (80, {"dtype": "fp32"}, {}, r"take 12\d\.\d GB .*: give --dtype bf16 \(6\d\.\d GB\), or take a smaller model$"),
        (48, {"dtype": "bf16", "device": "cuda"}, {}, r"--device cuda has 51\.5 GB: .*--tensor-parallel-size$"),
        (48, {"dtype": "bf16", "device": "cuda"}, {"tensor_parallel_size": 2}, None),
    ],
)
def test_weights_must_fit_as_they_will_be_held(
    hub, tmp_path, no_weights, memory, monkeypatch, gib, options, ranks, refusal
):
    publish_large(hub, tmp_path)
    memory(gib * GIB)
    with pytest.raises(ModelConfigError, match=refusal) if refusal else pytest.raises(DownloadBegins):
        model_setup.open_engine(
            ModelOptions("org/Tiny", **{"dtype": "packed"} | options), place(ParallelismOptions(**ranks), {})
        )


def test_safetensors_are_counted_with_their_quantisation(hub, tmp_path, no_weights, memory, monkeypatch):
    monkeypatch.setattr(header_only_model, "FIRST_BYTES", 500)
    hub.files = {file.name: file.read_bytes() for file in write_packable_target(tmp_path / "packable").iterdir()}
    memory(0.4 * len(hub.files["model.safetensors"]))
    with pytest.raises(ModelConfigError, match=r"was not downloaded: .* give --quantization int") as refusal:
        model_setup.open_engine(ModelOptions("org/Tiny", dtype="packed"))
    advised = str(refusal.value).partition("--quantization ")[2][:4]
    with pytest.raises(DownloadBegins):
        model_setup.open_engine(ModelOptions("org/Tiny", dtype="packed", quantization=advised))


@pytest.mark.parametrize("command", ["serve", "spark"])
def test_no_step_of_a_command_downloads_before_the_verdict(hub, tmp_path, no_weights, memory, monkeypatch, command):
    publish(hub, tmp_path)
    memory(1000)
    monkeypatch.setattr("dspark.startup.settings.LogOptions.start", lambda *_: None)
    monkeypatch.setattr("dspark.app.serving.cores.prepare", lambda _: None)
    monkeypatch.setattr(endpoints, "open_endpoint", lambda http, **_: endpoints.BoundEndpoint(http, []))
    monkeypatch.setattr("dspark.app.roles.public.register", lambda request, endpoint, target: endpoint)
    assert "was not downloaded" in str(CliRunner().invoke(cli.app, [command, "-hf", "org/Tiny"]).exception)
    memory(GIB)
    words = [command, "-hf", "org/Tiny", "--num-speculative-tokens", "0", "--override-generation-config", "[]"]
    assert "give a JSON object" in str(CliRunner().invoke(cli.app, words).exception)


def test_preflight_brings_no_whole_gguf_to_a_workers_host(hub, tmp_path, no_weights, memory):
    publish_large(hub, tmp_path)
    memory(15 * GIB)
    assert inspection._inspect_target("org/Tiny:Q4_K_M", "worker", 1, False).keys() == {"digest"}


@pytest.mark.parametrize(("ranks", "is_refused"), [(1, True), (2, False)])
def test_preflight_refuses_only_a_rank_that_its_host_cannot_hold(hub, tmp_path, no_weights, memory, ranks, is_refused):
    publish_large(hub, tmp_path)
    memory(15 * GIB)
    demands = {"kind": "spark", "ranks": ranks, "options": asdict(ModelEngineOptions(ranks=ranks))}
    with pytest.raises(ModelConfigError, match="not downloaded") if is_refused else pytest.raises(DownloadBegins):
        inspection._inspect_target("org/Tiny:Q4_K_M", "spark", ranks, False, demands)
