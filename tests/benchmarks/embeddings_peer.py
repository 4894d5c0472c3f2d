"""Serves a checkpoint with sentence-transformers or ONNX Runtime, for `dspark bench jobs`.

Neither has a server, so this is a lean one. It computes all waiting requests in one call, sorted by length.
"""

import argparse
import json
import queue
import threading
from concurrent.futures import Future
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import numpy as np

ONNX_BATCH_CHARS = 2048
"""The text of one batch. Larger ones lose more to padding and to the cache than they gain."""


def load_sentence_transformers(options):
    import torch
    from sentence_transformers import CrossEncoder, SentenceTransformer

    torch.set_num_threads(options.threads)
    if options.reranks:
        return CrossEncoder(options.model, device="cpu").predict
    return SentenceTransformer(options.model, device="cpu").encode


def load_onnx(options):
    import onnxruntime
    from tokenizers import Tokenizer

    settings = onnxruntime.SessionOptions()
    settings.intra_op_num_threads = options.threads
    settings.add_session_config_entry("session.force_spinning_stop", "1")  # the cores belong to the next server then
    session = onnxruntime.InferenceSession(options.onnx, settings)
    tokenizer = Tokenizer.from_file(f"{options.model}/tokenizer.json")
    tokenizer.no_truncation()
    tokenizer.enable_padding()

    def compute_batch(inputs):
        encodings = tokenizer.encode_batch(inputs)
        fields = {"input_ids": "ids", "attention_mask": "attention_mask", "token_type_ids": "type_ids"}
        arrays = {name: np.array([getattr(one, field) for one in encodings]) for name, field in fields.items()}
        output = session.run(None, arrays)[0]
        if options.reranks:
            return output[:, 0]
        mask = arrays["attention_mask"][:, :, None].astype(np.float32)
        return (output * mask).sum(axis=1) / mask.sum(axis=1)

    def compute(inputs):
        order = sorted(range(len(inputs)), key=lambda index: len(str(inputs[index])))
        batch_count = min(len(inputs), len(str(inputs)) // ONNX_BATCH_CHARS + 1)
        batches = [compute_batch([inputs[index] for index in part]) for part in np.array_split(order, batch_count)]
        return np.concatenate(batches)[np.argsort(order)]

    return compute


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1

    def do_GET(self):
        self.answer({})

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        result = Future()
        self.server.jobs.put((body.get("input") or [(body["query"], one) for one in body["documents"]], result))
        outputs = result.result().tolist()
        if "input" in body:
            self.answer({"data": [{"embedding": vector} for vector in outputs]})
        else:
            self.answer({"results": [{"index": i, "relevance_score": score} for i, score in enumerate(outputs)]})

    def answer(self, fields):
        text = json.dumps(fields).encode()
        self.send_response_only(200)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)


class Server(ThreadingHTTPServer):
    request_queue_size = 64
    jobs = queue.SimpleQueue()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("threads", type=int)
    parser.add_argument("--reranks", action="store_true")
    parser.add_argument("--onnx")
    parser.add_argument("--port", type=int)
    options = parser.parse_args()
    compute = load_onnx(options) if options.onnx else load_sentence_transformers(options)
    server = Server(("127.0.0.1", options.port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    while True:
        jobs = [server.jobs.get()]
        jobs += [server.jobs.get() for _ in range(server.jobs.qsize())]
        outputs = compute([one for inputs, _ in jobs for one in inputs])
        ends = np.cumsum([len(inputs) for inputs, _ in jobs])
        for (_, result), part in zip(jobs, np.split(outputs, ends[:-1]), strict=True):
            result.set_result(part)


if __name__ == "__main__":
    main()
