"""Measures a server's peak memory while many clients send large image requests at once. It needs Linux and llama.cpp.

    python -m tests.benchmarks.bench_request_memory [--clients 40] [--photos 24] [--program OTHER/bin/dspark]

The model and its encoder are tiny, so nearly all of the growth comes from the requests. Each client sends one chat with
photos of 4 MB, and repeats it after a 503 until it is answered.
"""

import argparse
import http.client
import json
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import numpy as np
from PIL import Image

from dspark.bench.peer_servers import Capacity, DsparkServer
from dspark.random_models.tiny_vision import write_idefics_target, write_mmproj
from tests.support.image_files import data_url, saved

TEMPLATE = "{% for message in messages %}{{ message.content }}{% endfor %}"


def make_body(photo_count):
    photo = saved(Image.fromarray(np.random.default_rng(0).integers(0, 256, (1150, 1150, 3), np.uint8)))
    parts = [{"type": "image_url", "image_url": data_url(photo + bytes([number]))} for number in range(photo_count)]
    return json.dumps({"messages": [{"role": "user", "content": parts}], "max_tokens": 1}).encode()


def send_until_answered(url, body):
    """Return how often the request was refused before it was answered."""
    refusal_count = 0
    while True:
        with closing(http.client.HTTPConnection(url.removeprefix("http://"))) as client:
            client.request("POST", "/v1/chat/completions", body, {"content-type": "application/json"})
            answer = client.getresponse()
            if answer.status != 503:
                assert answer.status == 200, answer.read()
                return refusal_count
        refusal_count += 1
        time.sleep(int(answer.headers["retry-after"]) * refusal_count)


def make_server(folder, program):
    template = folder / "template.jinja"
    template.write_text(TEMPLATE)
    arguments = ["--mmproj", str(write_mmproj(folder / "mmproj.gguf")), "--chat-template-file", str(template)]
    arguments += ["--enable-prefix-caching", "--num-speculative-tokens", "0", "--threads", "1"]
    arguments += ["--client-timeout", "600", "--image-max-tokens", "4"]
    target = write_idefics_target(folder / "model.gguf")
    return DsparkServer("dspark", target, "{}", Capacity(slots=4, context=4096), arguments, program)


def measure(server, client_count, body):
    send_until_answered(server.url, make_body(1))  # this starts the decoder
    before_mib = server.peak_mib()
    with ThreadPoolExecutor(client_count) as clients:
        refusal_count = sum(clients.map(lambda _: send_until_answered(server.url, body), range(client_count)))
    print(f"{client_count} requests of {len(body) >> 20} MiB were answered, after {refusal_count} refusals with 503.")
    print(f"The peak memory of the server's processes rose from {before_mib:.0f} to {server.peak_mib():.0f} MiB.")
    print(f"{sum(server.resident_mib()):.0f} MiB are still resident.")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--clients", type=int, default=40)
    parser.add_argument("--photos", type=int, default=24, help="the photos in each request")
    parser.add_argument("--program", type=Path, help="the dspark command of another installation")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        server = make_server(Path(folder), options.program)
        try:
            server.start()
            measure(server, options.clients, make_body(options.photos))
        finally:
            server.stop()


if __name__ == "__main__":
    main()
