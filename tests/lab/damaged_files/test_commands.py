"""What a user sees of a damaged file: file, tensor and remedy, from the commands themselves."""

import json
import lzma
import shutil

import numpy as np
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.models.files import safetensors_file
from dspark.models.files.safetensors_file import RawTensor
from dspark.models.files.weight_files import PHRASES, SINGLE


def claim_more_rows(file, name):
    tensors = safetensors_file.parsed(np.fromfile(file, np.uint8))
    rows, *rest = tensors[name].shape
    safetensors_file.write(file, tensors | {name: tensors[name]._replace(shape=(4096 * rows, *rest))})


def doctor(folder):
    result = CliRunner().invoke(app, ["doctor", str(folder)], catch_exceptions=False)
    assert result.exit_code == 1
    return result.output


def test_doctor_names_a_tensor_with_too_few_bytes(packed_pair, tmp_path):
    folder = shutil.copytree(packed_pair.target, tmp_path / "target")
    claim_more_rows(folder / SINGLE, "lm_head.weight")
    said = "is not a whole safetensors file (lm_head.weight has 73728 bytes for F32 [1179648, 64]): copy or download"
    assert f"{folder / SINGLE}: {said}" in doctor(folder)


def test_doctor_compares_the_config_with_the_tensors(packed_pair, tmp_path):
    config = shutil.copytree(packed_pair.target, tmp_path / "target") / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"intermediate_size": 128}))
    assert f"the config implies (128, 64): fetch config and weights again (in {config.parent})" in doctor(config.parent)


def test_doctor_reads_a_drafters_phrases(packed_pair, tmp_path):
    folder = shutil.copytree(packed_pair.drafter, tmp_path / "drafter")
    safetensors_file.write(plain := tmp_path / "plain", {"corpus": RawTensor("I32", (9,), np.zeros(8, np.uint8))})
    (folder / PHRASES).write_bytes(lzma.compress(plain.read_bytes()))
    assert f"{PHRASES}: cannot be read (corpus has 8 bytes for I32 [9])" in doctor(folder)
