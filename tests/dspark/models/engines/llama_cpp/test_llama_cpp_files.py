"""Which files the engine llama.cpp takes, how it refuses the others, and what its library has to say."""

import logging
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import gguf
import numpy as np
import pytest

from dspark.errors import DeviceFailedError
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import library, messages, probe
from dspark.models.engines.llama_cpp.setup import LlamaLoadSettings
from dspark.models.files.gguf_source import embedded_gguf
from dspark.models.segments import Segment
from dspark.process.memory import huge_pages
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.support.tiny_gguf import HIDDEN, VOCAB, write_gguf

ON_CPU = ModelEngineOptions(threads=1, n_gpu_layers=0)


def logits(file, options=ON_CPU):
    model = register.choose(open_target(str(file)), options).load()
    return model.forward(model.new_cache(1, 8), [Segment(0, 0, [5, 6, 7])]).logits.copy()


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"cache_type_k": "q3"}, "--cache-type-k q3: give one of f32"),
        ({"flash_attn": "yes"}, "--flash-attn yes"),
        ({"flash_attn": "off", "kv_cache_dtype": "int8"}, "values in q8_0"),
        *(({"tensor_split": text}, "a share for each GPU") for text in ("a", "1,-1", "0,0", "1,nan", "1" + ",1" * 16)),
    ],
)
def test_wrong_options(changes, said):
    with pytest.raises(ModelConfigError, match=said):
        LlamaLoadSettings.of(ModelEngineOptions(**changes))


def test_options_in_the_librarys_terms():
    options = ModelEngineOptions(
        kv_cache_dtype="int8", cache_type_v="q4_0", tensor_split="3/1", n_gpu_layers=-2, n_cpu_moe=5
    )
    assert LlamaLoadSettings.of(options, 3) == LlamaLoadSettings(-1, (3, 1), 5, "q8_0", "q4_0", "auto", 3)


def test_lines_are_joined_and_get_their_levels(caplog):
    caplog.set_level(logging.DEBUG, messages.logger.name)
    for level, text in ((2, b"loading"), (5, b"..\n"), (3, b"odd\n"), (4, b"one\ntwo"), (5, b" \xff\n"), (1, b"x\n")):
        messages.on_log(level, text)
    with suppress(KeyError), messages.capture_log():
        messages.on_log(4, b"the error says it\n")
        raise KeyError
    assert [(record.levelname, record.getMessage().removeprefix("llama.cpp: ")) for record in caplog.records] == [
        ("DEBUG", "loading.."),
        ("WARNING", "odd"),
        ("ERROR", "one"),
        ("ERROR", "two \ufffd"),
        ("DEBUG", "x"),
        ("DEBUG", "the error says it"),
    ]


def test_another_release_is_refused_unloaded(tmp_path, monkeypatch):
    (tmp_path / "llama_cpp").mkdir()
    (tmp_path / "llama_cpp" / "__init__.py").write_text('raise SystemExit\n__version__ = "0.3.16"')
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "llama_cpp", raising=False)
    monkeypatch.delenv(library.SWITCH, raising=False)
    assert library.obstacle() == f"llama-cpp-python 0.3.16 is installed, and dspark works only with {library.PINNED}"


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
class TestWithTheLibrary:
    def test_any_part_names_a_split_file(self, tmp_path):
        whole, first = write_gguf(tmp_path / "whole.gguf"), write_gguf(tmp_path / "split.gguf", parts=3)
        assert np.array_equal(logits(first.replace("00001-of", "00002-of")), logits(whole))

    def test_a_format_that_torch_refuses_in_a_family_of_ours(self, tmp_path):
        def as_llama(writer, tensors):
            metadata = writer.kv_data[0]
            writer.kv_data[0] = {
                key.replace("gemma2", "llama"): one for key, one in metadata.items() if "slid" not in key
            }
            writer.kv_data[0]["general.architecture"].value = "llama"
            for name in [name for name in tensors if "post_" in name or name == "token_embd.weight"]:
                del tensors[name]
            blocks = np.random.default_rng(0).integers(256, size=(VOCAB, 18), dtype=np.uint8)
            blocks[:, :2] = np.array([0.1], np.float16).view(np.uint8)
            writer.add_tensor("token_embd.weight", blocks.view(np.int8), (VOCAB, HIDDEN), raw_dtype=42)

        file = write_gguf(tmp_path / "q2_0.gguf", change=as_llama)
        unpacked = ModelEngineOptions(dtype="bf16", threads=1, n_gpu_layers=0)
        engine = register.choose(open_target(file), unpacked)
        assert (engine.name, "stored in Q2_0" in engine.choice_reason) == ("llama.cpp", True)
        assert engine.source.file.container.tensors["token_embd.weight"].tensor_type.name == "Q2_0"
        assert open_outline(file).config.vocab_size == VOCAB
        assert 0.1 < logits(file, unpacked).std() < 10

    @pytest.mark.expensive_except("*cannot load*")
    @pytest.mark.parametrize(
        ("damage", "said"),
        [
            (lambda _, tensors: tensors.pop("blk.1.ffn_up.weight"), r"cannot load .*blk\.1\.ffn_up\.weight"),
            (lambda writer, _: writer.add_uint32("gemma2.expert_used_count", 3), r"has aborted \(.*n_expert"),
            (lambda writer, _: writer.add_causal_attention(False), "does not continue a text"),
        ],
    )
    def test_a_bad_file_is_refused_with_the_librarys_reason(self, tmp_path, damage, said):
        with pytest.raises(ModelConfigError, match=said):
            logits(write_gguf(tmp_path / "bad.gguf", change=damage))

    @pytest.mark.parametrize(("value_type", "remedy"), [("f16", ": fetch"), ("q8_0", ": leave out --kv-cache-dtype")])
    def test_a_failed_probe_names_the_type_of_the_kv_cache_if_one_was_chosen(self, tmp_path, value_type, remedy):
        write_gguf(tmp_path / "bad.gguf", change=lambda writer, _: writer.add_uint32("gemma2.expert_used_count", 3))
        with pytest.raises(ModelConfigError, match=remedy):
            probe.probe_model(tmp_path / "bad.gguf", "digest", LlamaLoadSettings(value_type=value_type))

    def test_a_model_is_judged_without_its_weights_and_only_once(self, tmp_path, monkeypatch):
        file = Path(write_gguf(tmp_path / "model.gguf", "lfm2"))
        start = min(tensor.data_offset for tensor in gguf.GGUFReader(file).tensors)
        file.write_bytes(file.read_bytes()[:start].ljust(file.stat().st_size, b"\0"))
        first = register.choose(open_target(str(file)), ON_CPU).description
        monkeypatch.setattr(probe.subprocess, "run", None)
        assert register.choose(open_target(str(file)), ON_CPU).description == first
        assert first.tap_layers == (-1, 0, 1, 2)

    def test_an_abort_ends_the_process_with_a_named_error(self, tmp_path):
        program = (
            "import sys; from pathlib import Path; from dspark.models.engines.llama_cpp.library import *\n"
            "from dspark.models.engines.llama_cpp.setup import LlamaLoadSettings\n"
            "weights = LlamaWeights(Path(sys.argv[1]), LlamaLoadSettings())\n"
            "context = LlamaContext(weights, 1, 32, max_tokens=32, max_outputs=1)\n"
            "context.set_taps([1]); context.run([TokenSpan(0, 0, [1])])"
        )
        command = [sys.executable, "-c", program, write_gguf(tmp_path / "model.gguf")]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        assert ended.returncode == DeviceFailedError.EXIT_STATUS
        (line,) = ended.stderr.splitlines()
        assert line.startswith("dspark: llama.cpp has aborted (")
        assert "layer input tensor is null" in line

    @pytest.mark.expensive
    @pytest.mark.skipif(not huge_pages.are_offered(), reason="this system has no huge pages")
    @pytest.mark.parametrize(("files_free", "is_read"), [(2, True), (1.9, False)])
    def test_weights_are_read_into_huge_pages_unless_memory_is_short(self, files_free, is_read):
        program = (
            "import sys; from dspark.process.memory import host_memory\n"
            "from dspark.models.engines import engine, register\n"
            "from dspark.targets.source import open_target\n"
            "host_memory.free_bytes = lambda: float(sys.argv[2])\n"
            "options = engine.ModelEngineOptions('llama.cpp', n_gpu_layers=0)\n"
            "model = register.choose(open_target(sys.argv[1]), options).load(32)\n"
            "print(open('/proc/self/smaps').read())"
        )
        file = embedded_gguf()
        command = [sys.executable, "-c", program, file, str(files_free * file.stat().st_size)]
        mappings = subprocess.check_output(command, text=True)
        advised_kib = re.findall(r"^Size: +(\d+) kB\n(?:(?!VmFlags).*\n)*VmFlags:.* hg", mappings, re.M)
        assert (1024 * sum(map(int, advised_kib)) > 0.9 * file.stat().st_size) == is_read

    @pytest.mark.parametrize("line", ["llama_model_loader", "load_tensors", "llama_context"])
    def test_ctrl_c_is_not_lost_in_a_line_of_its_log(self, tmp_path, monkeypatch, line):
        file = Path(write_gguf(tmp_path / "model.gguf"))
        monkeypatch.setattr(messages, "watchers", [lambda said: line in said and signal.raise_signal(signal.SIGINT)])
        before = signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            with pytest.raises(KeyboardInterrupt):
                library.LlamaContext(
                    library.LlamaWeights(file, LlamaLoadSettings()), 1, 32, max_tokens=32, max_outputs=1
                )
        finally:
            assert signal.signal(signal.SIGINT, before) is signal.default_int_handler

    def test_logits_and_taps_of_a_real_model_are_those_of_the_packed_engine(self, caplog):
        source, found = open_target(str(embedded_gguf())), []
        text = register.read_tokenizer(source).encode("The capital of France is Paris, and that of Spain is")
        caplog.set_level(logging.INFO)
        for name in ("packed", "llama.cpp"):
            model = register.choose(source, ModelEngineOptions(name, threads=1, n_gpu_layers=0, role="verifier")).load(
                32
            )
            cache = model.new_cache(1, 32)
            result = model.forward(cache, [Segment(0, 0, text)], tap_layers=(3, 20))
            found.append([result.logits.copy(), (result.taps.astype(np.uint32) << 16).view(np.float32)])
        for ours, its in zip(*found, strict=True):
            cosines = (ours * its).sum(1) / np.linalg.norm(ours, axis=1) / np.linalg.norm(its, axis=1)
            assert np.median(cosines) > 0.995
        (line,) = caplog.messages
        assert "can change greedy text where two tokens nearly tie" in line
