"""Prefix files that `dspark serve` writes on the real engines, for the recorder and for the test that reads them."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import httpx

from tests.support.tiny_gguf import write_gguf

ARCHIVE = "real-prefixes.zip"
REQUEST = {"prompt": [5 + n * n % 191 for n in range(90)], "max_tokens": 1, "temperature": 0, "logprobs": 3}
HIT = 80

# llama.cpp's files are bound to the processor's instructions, so its server reports none.
ON_ANY_PROCESSOR = {
    "packed": "",
    "llama.cpp": """
import llama_cpp, dspark_spark.build
llama_cpp.llama_print_system_info = llama_cpp.llama_cpp.llama_print_system_info = lambda: b""
dspark_spark.build.file_digest = lambda *_, **__: "the same weights, whichever version of gguf has written them"
""",
}


def complete(release, engine, folder, scratch, prelude="", model=None):
    """Start a server on the folder for one request, and return its hit and the logprobs of its first token.

    `release` is the release's recorded folder, which has the packed engine's model unless `model` gives other options.
    """
    if engine == "packed":  # a recurrent model with an MTP head has all three kinds of files
        model = model or [release / "head", "--drafter", f"mtp:{release / 'head'}"]
    else:
        model = [write_gguf(scratch / "model.gguf", "lfm2"), "--n-gpu-layers", "0"]
    program = f"{prelude}\n{ON_ANY_PROCESSOR[engine]}\nfrom dspark.cli import main\nmain()"
    options = ["--engine", engine, "--port", "0", "--threads", "1", "--max-context", "256"]
    command = [sys.executable, "-c", program, "serve", *model, *options, "--prefix-cache-dir", folder]
    # Importing tests/conftest.py switches llama.cpp off, also in the recorder.
    environment = {name: value for name, value in os.environ.items() if name != "DSPARK_LLAMA_CPP"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as server:
        try:
            url = next(found[1] for line in server.stdout if (found := re.match(r"ready: (\S+)", line)))
            response = httpx.post(f"{url}/v1/completions", json=REQUEST, timeout=120, trust_env=False)
        finally:
            server.terminate()
            server.communicate()
    answer = response.raise_for_status().json()
    logprobs = answer["choices"][0]["logprobs"]["top_logprobs"][0]
    return answer["usage"]["prompt_tokens_details"]["cached_tokens"], sorted(logprobs.values())


def record(release):
    """Archive the files that one request leaves on each engine, with the logprobs that it got."""
    with tempfile.TemporaryDirectory() as recorded, tempfile.TemporaryDirectory() as models:
        for engine in ON_ANY_PROCESSOR:
            _, logprobs = complete(release, engine, Path(recorded, engine), Path(models))
            Path(recorded, engine, "logprobs.json").write_text(json.dumps(logprobs))
        shutil.make_archive((release / ARCHIVE).with_suffix(""), "zip", recorded)
