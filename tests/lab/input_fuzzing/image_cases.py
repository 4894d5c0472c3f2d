"""The child process of the image fuzzer. A case depends only on the seed and its number."""

import base64
import hashlib
import json
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from types import SimpleNamespace

import numpy as np
from PIL import Image

from dspark import system
from dspark.images.decoder_process import MAX_MEMORY_BYTES
from dspark.images.decoding import MAX_DECODED_PIXELS, decode_image
from dspark.images.encoder import MtmdEncoder
from dspark.images.interface import ImageError, ImageTile
from dspark.images.settings import TowerSettings
from dspark_spark.http import EndpointSettings
from tests.lab.input_fuzzing.campaign import ACCEPTED, REFUSED, print_outcomes
from tests.lab.input_fuzzing.image_files import damage_file, whole_files
from tests.lab.input_fuzzing.mutations import damage_bytes, damage_tree
from tests.spark.chat import families
from tests.spark.http.conftest import running_endpoint
from tests.support.image_files import as_base64, data_url, saved
from tests.support.tiny_vision import write_idefics_target, write_mmproj

MAX_MESSAGE_CHARACTERS = 1000
"""An error that is longer quotes too much of the request."""
_TEMPLATE = "{% for m in messages %}({{ m.role }}){{ m.content | trim }}</s>{% endfor %}(assistant)"
_ROUTES = {
    "chat": ("/v1/chat/completions", "/v1/chat/completions", "/tokenize"),
    "responses": ("/v1/responses",),
    "messages": ("/v1/messages", "/v1/messages", "/v1/messages/count_tokens"),
}


def make_file(random, damage_count):
    file = random.choice(whole_files())
    for _ in range(damage_count):
        file = damage_file(random, file)
    return file


def fuzz_decoder(random):
    """A file must give pixels within the limit, or an ImageError."""
    damage_count = random.choice((0, 1, 1, 1, 2, 2, 4))
    try:
        pixels = decode_image(make_file(random, damage_count))
    except ImageError:
        assert damage_count, "a whole file is refused"
        return REFUSED
    height, width, channels = pixels.shape
    assert (pixels.dtype, channels, pixels.flags.c_contiguous) == (np.uint8, 3, True)
    assert 0 < height * width <= MAX_DECODED_PIXELS
    return ACCEPTED


def fuzz_encoder(random, encoders):
    """A file, or an image of an odd size, must give embeddings or an ImageError, and end neither child process."""
    if random.random() < 0.5:
        file = make_file(random, random.choice((1, 2)))
    else:
        size = [random.choice((1, 2, 3, 7, 8, 9, 16, 17, 33, 199, 200, 201, 1000, 3001)) for _ in range(2)]
        file = saved(Image.new("L", size, random.randrange(256)))
    try:
        image = random.choice(encoders).prepare(file)
    except ImageError:
        return REFUSED
    token_counts = [piece.token_count for piece in image.pieces if isinstance(piece, ImageTile)]
    assert min(token_counts) > 0
    assert [len(tile) for tile in image.encode().result()] == token_counts
    return ACCEPTED


class DecodingEncoder:
    """Decodes a file as the real encoder does, and gives it one tile."""

    def prepare(self, file, scope):
        decode_image(file)
        return SimpleNamespace(digest=hashlib.sha256(file).digest(), pieces=(ImageTile(2, 2),))


def make_part(random, api, file):
    """Return a valid image part in one of the spellings that the API takes."""
    if api == "messages":
        return {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": as_base64(file)}}
    unpadded = "data:image/png;base64," + base64.urlsafe_b64encode(file).decode().rstrip("=")
    url = random.choice((data_url(file), unpadded))
    if api == "responses":
        return {"type": "input_image", "image_url": url, "detail": "auto"}
    return {"type": "image_url", "image_url": random.choice((url, {"url": url, "detail": "low"}))}


def make_messages(api, place, part):
    """Return a chat that has `part` in its `new` message, in its `history`, or in the result of a `tool`."""
    parts = [part, {"type": "input_text" if api == "responses" else "text", "text": "What is this?"}]
    question = {"role": "user", "content": "Look."}
    if place == "new":
        return [{"role": "user", "content": parts}]
    if place == "history":
        return [{"role": "user", "content": parts}, {"role": "assistant", "content": "Noise."}, question]
    tool_rounds = {
        "chat": [
            {"role": "assistant", "tool_calls": [{"id": "1", "function": {"name": "look"}}]},
            {"role": "tool", "tool_call_id": "1", "content": parts},
        ],
        "responses": [
            {"type": "function_call", "call_id": "1", "name": "look"},
            {"type": "function_call_output", "call_id": "1", "output": parts},
        ],
        "messages": [
            {"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "look"}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": parts}]},
        ],
    }
    return [question, *tool_rounds[api]]


def fuzz_api(random, api, server):
    """A request must be answered, or get a short 400. Whole requests come in between, and must all be answered."""
    damage = random.choice(("none", "file", "file", "part", "part", "part", "messages", "messages", "body"))
    place = random.choice(("new", "new", "history", "tool"))
    part = make_part(random, api, make_file(random, 1 if damage == "file" else 0))
    messages = make_messages(api, place, damage_tree(random, part) if damage == "part" else part)
    if damage == "messages":
        messages = damage_tree(random, messages)
    route = random.choice(_ROUTES[api])
    limit = {} if route.endswith(("tokenize", "count_tokens")) else {"max_tokens": 9}
    body = json.dumps({"input" if api == "responses" else "messages": messages, **limit}).encode()
    if damage == "body":
        body = damage_bytes(random, body)

    server.engine.requests.clear()
    answer = server.http.post(route, content=body, headers={"content-type": "application/json"}, timeout=None)
    if answer.status_code == 200:
        for request in server.engine.requests:
            assert damage != "none" or len(request.images) == 1, "a whole image is left out"
            assert all(image.start + 4 <= len(request.prompt_ids) for image in request.images)
        return ACCEPTED
    assert answer.status_code in (400, 413), f"status {answer.status_code}: {answer.text[:500]}"
    message = answer.json()["error"]["message"]
    assert 0 < len(message) <= MAX_MESSAGE_CHARACTERS, f"a message of {len(message)} characters: {message[:200]}"
    assert damage != "none", f"a whole request is refused: {message}"
    assert damage != "file" or place == "new", f"a bad file that the user cannot replace ends the chat: {message}"
    assert damage != "file" or "[0]" in message, f"the error names no part: {message}"
    return REFUSED


def open_encoders(folder, stack):
    """Yield an encoder that cuts images into tiles, and one with a variable resolution."""
    target = write_idefics_target(folder / "model.gguf")
    for projector in ("idefics3", "qwen3vl_merger"):
        mmproj = str(write_mmproj(folder / f"{projector}.gguf", projector))
        settings = TowerSettings(mmproj=mmproj, target=target, max_tokens=64, max_tile_tokens=64)
        yield stack.enter_context(closing(MtmdEncoder(settings)))


def main(folder, targets, seed, first, stop):
    with ExitStack() as stack:
        tokenizer = families.tokenizer_of(_TEMPLATE)
        endpoint = running_endpoint(EndpointSettings(), tokenizer=tokenizer, image_encoder=DecodingEncoder())
        server = stack.enter_context(endpoint)
        server.engine.max_context = 100_000
        server.engine.script = [tuple(tokenizer.encode("ok")), tokenizer.eos_ids[:1]]
        encoders = list(open_encoders(Path(folder), stack))
        system.limit_memory(MAX_MEMORY_BYTES)

        def run_case(number):
            random = Random(f"{seed}/{number}")
            target = targets[number % len(targets)]
            if target == "decoder":
                return fuzz_decoder(random)
            return fuzz_encoder(random, encoders) if target == "encoder" else fuzz_api(random, target, server)

        print_outcomes(run_case, first, stop)


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
