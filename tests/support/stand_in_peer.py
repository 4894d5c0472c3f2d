"""A small program in llama-server's place: its options, its routes, and its way to refuse a model.

`--die-at N` ends it in the middle of its N-th completion; `--short` answers with a token less than asked for;
`--spin` keeps a core busy from the start on; `--cached` says that it took the prompt from a cache.
"""

import argparse
import json
import os
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any


def stand_in(folder: Path) -> Path:
    """This program, as an executable file in `folder`."""
    program = folder / "llama-server"
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" "{__file__}" "$@"\n', "utf-8")
    program.chmod(0o755)
    return program


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--model", type=Path, required=True)
    parser.add_argument("--host", required=True)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--threads", type=int, required=True)
    parser.add_argument("-fa", choices=["on"], required=True)
    parser.add_argument("-np", type=int, required=True)
    parser.add_argument("-c", type=int, required=True)
    parser.add_argument("--spec-type")
    parser.add_argument("-md", type=Path)
    parser.add_argument("--die-at", type=int, default=0)
    parser.add_argument("--cache-ram", choices=["0"])
    parser.add_argument("--ubatch-size", type=int)
    for flag in ("--log-disable", "--run-time-repack", "--short", "--spin", "--cached"):
        parser.add_argument(flag, action="store_true")
    return parser.parse_args()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    given: argparse.Namespace
    completions = 0

    def do_GET(self) -> None:
        self._reply(json.dumps({"status": "ok", "build_info": "b1-straw"}).encode())

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        assert self.path == "/v1/completions"
        assert body["cache_prompt"] is ("cache_salt" in body)
        assert body["ignore_eos"] is body["stream"] is True
        assert (body["top_p"], body["min_p"], body["repetition_penalty"]) == (1, 0, 1), "a default may change the law"
        Handler.completions += 1
        if Handler.completions == self.given.die_at:
            print("out of memory, say", flush=True)
            os._exit(3)
        tokens = body["max_tokens"] - self.given.short
        usage = {"prompt_tokens": len(body["prompt"]), "completion_tokens": tokens}
        usage["prompt_tokens_details"] = {"cached_tokens": 5 if self.given.cached else 0}  # type: ignore[assignment]
        chunks: list[dict[str, Any]] = [{"choices": [{"text": " x", "finish_reason": None}]}] * tokens
        chunks.append({"choices": [{"text": "", "finish_reason": "length"}], "usage": usage})
        events = [f"data: {json.dumps(chunk)}\n\n" for chunk in chunks]
        self._reply("".join([*events, "data: [DONE]\n\n"]).encode())

    def _reply(self, content: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *arguments: object) -> None:
        pass


def spin() -> None:
    while True:
        pass


def main() -> None:
    given = options()
    if given.model.read_bytes()[:4] != b"GGUF":
        print(f"error loading model: {given.model}: invalid magic", flush=True)
        raise SystemExit(1)
    if given.spin:
        threading.Thread(target=spin, daemon=True).start()
    Handler.given = given
    ThreadingHTTPServer((given.host, given.port), Handler).serve_forever()


if __name__ == "__main__":
    main()
