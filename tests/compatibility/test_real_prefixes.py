"""Prefix files that `dspark serve` of 09af47bd wrote on the real engines are hits for a server of another version.

They must be for as long as `arithmetic.VERSION` is 1. To record them, run this file with that release's interpreter,
outside any checkout: `python -P .../test_real_prefixes.py`.
"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

import httpx
import pytest

from dspark.random_models.tiny_gguf import write_gguf

RELEASE = Path(__file__).parent / "09af47bd"
ARCHIVE = RELEASE / "real-prefixes.zip"
REQUEST = {"prompt": [5 + n * n % 191 for n in range(90)], "max_tokens": 1, "temperature": 0, "logprobs": 3}
HIT = 80

# Files are bound to the processor's instructions, so each server reports those that every processor has.
ON_ANY_PROCESSOR = {
    "packed": """
from dspark.native import step_library
step_library.usable_instructions = lambda: ("plain",)
""",
    "llama.cpp": """
import llama_cpp, dspark_spark.build
llama_cpp.llama_print_system_info = llama_cpp.llama_cpp.llama_print_system_info = lambda: b""
dspark_spark.build.file_digest = lambda *_, **__: "the same weights, whichever version of gguf has written them"
""",
}


def complete(engine, folder, scratch, prelude=""):
    """Start a server on the folder for one request, and return its hit and the logprobs of its first token."""
    if engine == "packed":  # a recurrent model with an MTP head has all three kinds of files
        model = [RELEASE / "head", "--drafter", f"mtp:{RELEASE / 'head'}"]
    else:
        model = [write_gguf(scratch / "model.gguf", "lfm2"), "--n-gpu-layers", "0"]
    program = f"{prelude}\n{ON_ANY_PROCESSOR[engine]}\nfrom dspark.cli import main\nmain()"
    options = ["--engine", engine, "--port", "0", "--threads", "1", "--max-context", "256"]
    command = [sys.executable, "-c", program, "serve", *model, *options, "--prefix-cache-dir", folder]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            url = next(found[1] for line in server.stdout if (found := re.match(r"ready: (\S+)", line)))
            response = httpx.post(f"{url}/v1/completions", json=REQUEST, timeout=120, trust_env=False)
        finally:
            server.terminate()
            server.communicate()
    answer = response.raise_for_status().json()
    logprobs = answer["choices"][0]["logprobs"]["top_logprobs"][0]
    return answer["usage"]["prompt_tokens_details"]["cached_tokens"], sorted(logprobs.values())


@pytest.mark.system
@pytest.mark.parametrize("engine", [pytest.param("packed", marks=pytest.mark.on_packed), "llama.cpp"])
def test_an_upgrade_keeps_the_stored_prefixes(request, tmp_path, engine):
    if engine == "llama.cpp":
        request.getfixturevalue("with_llama_cpp")
        if version("llama-cpp-python") != "0.3.38":
            pytest.skip("another llama.cpp may compute other bits")
    shutil.unpack_archive(ARCHIVE, tmp_path)
    folder = tmp_path / engine
    folder.chmod(0o700)
    hit, logprobs = complete(engine, folder, tmp_path, "import dspark; dspark.__version__ = '99.0.0'")
    assert hit == HIT
    assert logprobs == pytest.approx(json.loads((folder / "logprobs.json").read_text()), abs=0.02)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as recorded, tempfile.TemporaryDirectory() as models:
        for name in ON_ANY_PROCESSOR:
            _, of_a_miss = complete(name, Path(recorded, name), Path(models))
            Path(recorded, name, "logprobs.json").write_text(json.dumps(of_a_miss))
        shutil.make_archive(ARCHIVE.with_suffix(""), "zip", recorded)
