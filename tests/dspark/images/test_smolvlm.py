"""SmolVLM-256M-Instruct answers questions about drawn images, on both engines, beside llama-server.

It needs llama.cpp's converter and server, as `tests/dspark/models/test_beside_llama_cpp.py` does. LLAMA_CPP_LIB_PATH
should name that server's libraries, because the libmtmd of `make optional` takes many seconds for each tile.
"""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from huggingface_hub import snapshot_download
from PIL import Image, ImageDraw, ImageFont

from dspark.bench.peer_servers import ComparedCapacity, DsparkServer
from dspark.bench.streamed_completions import ask
from tests.benchmarks.llama_servers import LLAMA, LlamaServer, Peer
from tests.support.image_files import data_url, saved

SOURCES, SERVER = (os.environ.get(f"DSPARK_TEST_LLAMA_{name}") for name in ("CPP", "SERVER"))
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (SOURCES and SERVER), reason="llama.cpp is not named"),
    pytest.mark.usefixtures("with_llama_cpp"),
]
CAPACITY = ComparedCapacity(slots=2, context=400)
FEW_TILES = ["--image-max-tokens", "64"]
"""A square image then has one tile and the overview, instead of 17 tiles."""


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("smolvlm")
    checkpoint = snapshot_download(
        "HuggingFaceTB/SmolVLM-256M-Instruct", allow_patterns=["*.json", "*.txt", "*.safetensors"]
    )
    # The converter imports sentencepiece before it finds that this model has no use for it.
    (folder / "sentencepiece.py").write_text("SentencePieceProcessor = None\n")
    convert = [sys.executable, Path(SOURCES, "convert_hf_to_gguf.py"), checkpoint, "--outtype", "q8_0", "--outfile"]
    for arguments in ([folder / "smolvlm-Q8_0.gguf"], [folder / "mmproj-smolvlm-Q8_0.gguf", "--mmproj"]):
        subprocess.run([*convert, *arguments], check=True, env=os.environ | {"PYTHONPATH": str(folder)})
    return folder / "smolvlm-Q8_0.gguf"


def disc(colour):
    image = Image.new("RGB", (512, 512), "white")
    ImageDraw.Draw(image).ellipse((100, 100, 412, 412), fill=colour)
    return image


def sign(text):
    image = Image.new("RGB", (512, 256), "white")
    ImageDraw.Draw(image).text((256, 128), text, fill="black", font=ImageFont.load_default(120), anchor="mm")
    return image


QUESTIONS = [
    (disc("red"), "What color is the circle?", "red"),
    (disc("blue"), "What color is the circle?", "blue"),
    (sign("7294"), "What number is written in the image?", "7294"),
]


def question(server, image, text, max_tokens=12, **fields):
    content = [{"type": "image_url", "image_url": {"url": data_url(saved(image))}}, {"type": "text", "text": text}]
    messages = [{"role": "user", "content": content}]
    return ask(server.url, {"messages": messages, "max_tokens": max_tokens, "temperature": 0, **fields})


@contextmanager
def running(server):
    try:
        server.start()
        yield server
    finally:
        server.stop()


def dspark_server(model, engine, *arguments):
    common = ["--engine", engine, "--enable-prefix-caching", *FEW_TILES]
    return running(DsparkServer("dspark", str(model), "{}", CAPACITY, [*common, *map(str, arguments)]))


@pytest.fixture(scope="module")
def peer_token_counts(model):
    peer = Peer(LLAMA, SERVER, ["--mmproj", str(model.with_name(f"mmproj-{model.name}")), *FEW_TILES])
    with running(LlamaServer(peer, model, 2, CAPACITY)) as server:
        return [question(server, image, text, max_tokens=1).prompt_tokens for image, text, _ in QUESTIONS]


@pytest.mark.parametrize("engine", ["packed", "llama.cpp"])
def test_answers_are_right_and_drafts_change_no_word(model, peer_token_counts, engine):
    """The draft model is the target's own text model, which cannot see the image."""
    drafting = ["--drafter", model, "--fixed-depth", "--num-speculative-tokens", 3, "--draft-deadline-ms", 600_000]
    with dspark_server(model, engine, *drafting) as server:
        for (image, text, expected), peer_tokens in zip(QUESTIONS, peer_token_counts, strict=True):
            answer = question(server, image, text)
            assert expected in answer.text.lower()
            assert answer.prompt_tokens == peer_tokens - 1  # the template writes no space before an image part
            assert answer.cached_tokens < 16  # no image shares a row with an earlier one

        describe = partial(question, server, QUESTIONS[0][0], "Describe this image in detail.", 32)
        drafted = describe()
        assert drafted.cached_tokens >= 128
        assert drafted.speculation["accepted"] >= 5
        assert drafted.text == describe(dspark_speculate=False).text


def test_greedy_text_survives_preemption_and_a_restart(model, tmp_path):
    arguments = ["--kv-cache-tokens", CAPACITY.context, "--prefix-cache-dir", tmp_path]

    def describe(server, colour, **fields):
        return question(server, disc(colour), "Describe this image in detail.", 120, ignore_eos=True, **fields)

    with dspark_server(model, "packed", *arguments) as server, ThreadPoolExecutor() as pool:
        alone = [describe(server, colour, dspark_speculate=False).text for colour in ("red", "blue")]
        together = list(pool.map(partial(describe, server), ("red", "blue")))
        assert [answer.text for answer in together] == alone
        assert sum(count for name, count in server.counters().items() if "preemptions" in name) > 0

    with dspark_server(model, "packed", *arguments) as server:
        restored = describe(server, "red")
        assert restored.cached_tokens >= 128
        assert restored.text == alone[0]
