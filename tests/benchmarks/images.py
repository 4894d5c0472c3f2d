"""Compares the speed of questions about images with llama-server's, on the same GGUF and mmproj.

Each repetition draws an image that neither server has seen, and gives it to both in turn. A server gets two questions
about it, and decodes the second answer at length. dspark decodes that answer again without drafts. Both servers keep
their prefix caches on. The first repetition includes the start of dspark's encoder.

Each server has one slot. The first question's TTFT includes decoding and encoding the image, and `llama-server` never
drafts. Set `LLAMA_CPP_LIB_PATH` to the folder of that program's libraries, so that both use the same libmtmd.

Ratios are taken within a repetition, and reported as median and quartiles. The first image is reported separately too.
The command exits with 1 if the servers' prompts differ by more than two tokens, which the white space around an image
can explain.
"""

import base64
import io
import random
import statistics
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from PIL import Image, ImageDraw

from dspark.bench.cases import TARGET_ONLY
from dspark.bench.peer_servers import ChildServer, ComparedCapacity, DsparkServer
from dspark.bench.report import three_quartiles
from dspark.bench.streamed_completions import Body, RequestFailed, TimedCompletion, ask
from dspark.process.output import tables
from tests.benchmarks.llama_servers import LLAMA, LlamaServer, Peer

FIRST_QUESTION = "Which shapes do you see?"
SECOND_QUESTION = "Describe this image in detail."
_CAPACITY = ComparedCapacity(slots=1, context=4096)
_COLOURS = ("red", "green", "blue", "orange", "purple", "black")
_SHAPE_COUNT = 4
_MAX_TEMPLATE_DIFFERENCE_TOKENS = 2
"""A template may write other white space on either side of an image part than beside llama-server's text marker."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The options of `dspark bench images`."""

    target: Path
    mmproj: Path
    llama_server: str
    threads: int
    size: tuple[int, int]
    max_tokens: int
    repetitions: int
    dspark_arguments: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Turn:
    """One server's times for one image."""

    prompt_tokens: int
    first_ttft_s: float
    second_ttft_s: float
    tokens_per_s: float

    def __str__(self) -> str:
        return f"TTFT {self.first_ttft_s:.2f} s, then {self.second_ttft_s:.3f} s, {self.tokens_per_s:.1f} tokens/s"


@dataclass(frozen=True, slots=True)
class Repetition:
    """Both servers' times for one image."""

    dspark: Turn
    peer: Turn
    undrafted_tokens_per_s: float


@dataclass(frozen=True, slots=True)
class Result:
    """All repetitions, and the engine that dspark has chosen."""

    engine: str
    repetitions: list[Repetition]

    @property
    def has_equal_prompts(self) -> bool:
        return all(
            abs(one.dspark.prompt_tokens - one.peer.prompt_tokens) <= _MAX_TEMPLATE_DIFFERENCE_TOKENS
            for one in self.repetitions
        )

    def ratios(self) -> dict[str, list[float]]:
        """Return the quartiles of each ratio. A ratio is taken within a repetition, so slow drift cancels out."""
        formulas: dict[str, Callable[[Repetition], float]] = {
            "TTFT with a new image, over llama-server": lambda one: one.dspark.first_ttft_s / one.peer.first_ttft_s,
            "TTFT of a second question, over the first": lambda one: one.dspark.second_ttft_s / one.dspark.first_ttft_s,
            "the same for llama-server": lambda one: one.peer.second_ttft_s / one.peer.first_ttft_s,
            "decoding, over llama-server": lambda one: one.dspark.tokens_per_s / one.peer.tokens_per_s,
            "the same without drafts": lambda one: one.undrafted_tokens_per_s / one.peer.tokens_per_s,
        }
        return {name: three_quartiles(list(map(formula, self.repetitions))) for name, formula in formulas.items()}

    def as_text(self) -> str:
        rows = [["", "prompt tokens", "TTFT, new image", "TTFT, second question", "tokens/s"]]
        for name, turns in (
            (f"dspark ({self.engine})", [one.dspark for one in self.repetitions]),
            ("llama-server", [one.peer for one in self.repetitions]),
        ):
            rows.append(
                [
                    name,
                    str(turns[0].prompt_tokens),
                    f"{statistics.median(turn.first_ttft_s for turn in turns):.2f} s",
                    f"{statistics.median(turn.second_ttft_s for turn in turns):.3f} s",
                    f"{statistics.median(turn.tokens_per_s for turn in turns):.1f}",
                ]
            )
        ratios = [["", "median", "quartiles"]]
        ratios += [[name, f"{median}", f"{low} to {high}"] for name, (low, median, high) in self.ratios().items()]
        first = self.repetitions[0]
        cold_ratio = first.dspark.first_ttft_s / first.peer.first_ttft_s
        cold = f"The first image, which starts the encoder, took {cold_ratio:.2f} of llama-server's time."
        return "\n\n".join([tables.as_columns(rows, str.ljust), tables.as_columns(ratios, str.ljust), cold])


def run(settings: Settings, log: Callable[[str], None]) -> Result:
    """Start both servers and measure them. Raises UserError."""
    peer = Peer.of(LLAMA, settings.llama_server, "", (), None)
    assert peer is not None
    peer = Peer(LLAMA, peer.program, ["--mmproj", str(settings.mmproj), "--flash-attn", "auto"])
    theirs = LlamaServer(peer, settings.target, settings.threads, _CAPACITY)
    arguments = ["--enable-prefix-caching", "--threads", str(settings.threads), *settings.dspark_arguments]
    ours = DsparkServer("dspark", str(settings.target), "{}", _CAPACITY, arguments)
    repetitions = []
    with ExitStack() as stack:
        for server in (ours, theirs):
            stack.callback(server.stop)
            server.start()
            _ask(server, {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 8})
            server.wait_until_idle()
        for number in range(settings.repetitions):
            image_url = draw_image(settings.size, seed=number)
            order = (ours, theirs) if number % 2 else (theirs, ours)
            turns = {server: _take_turn(server, image_url, settings.max_tokens) for server in order}
            undrafted = _ask(ours, {**write_question(image_url, SECOND_QUESTION, settings.max_tokens), **TARGET_ONLY})
            repetitions.append(Repetition(turns[ours], turns[theirs], _decode_speed(ours, undrafted)))
            log(f"image {number + 1} of {settings.repetitions}: dspark {turns[ours]}; llama-server {turns[theirs]}")
        return Result(ours.facts()["engine"], repetitions)


def draw_image(size: tuple[int, int], seed: int) -> str:
    """Return a PNG with a row of random shapes, as a data URL."""
    generator = random.Random(seed)
    width, height = size
    image = Image.new("RGB", size, "white")
    canvas = ImageDraw.Draw(image)
    for column in range(_SHAPE_COUNT):
        x = (column + 0.5) * width / _SHAPE_COUNT
        radius = generator.uniform(0.25, 0.45) * min(width / _SHAPE_COUNT, height)
        box = (x - radius, height / 2 - radius, x + radius, height / 2 + radius)
        draw = canvas.ellipse if generator.random() < 0.5 else canvas.rectangle
        draw(box, fill=generator.choice(_COLOURS))
    file = io.BytesIO()
    image.save(file, "PNG")
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"


def _take_turn(server: ChildServer, image_url: str, max_tokens: int) -> Turn:
    server.wait_until_idle()
    first = _ask(server, write_question(image_url, FIRST_QUESTION, max_tokens=1))
    second = _ask(server, write_question(image_url, SECOND_QUESTION, max_tokens))
    server.wait_until_idle()  # its idle-time work would slow down the other server
    return Turn(first.prompt_tokens, first.first_s, second.first_s, _decode_speed(server, second))


def write_question(image_url: str, text: str, max_tokens: int) -> Body:
    """Return the body of a chat that shows the image, and then asks `text`."""
    content = [{"type": "image_url", "image_url": {"url": image_url}}, {"type": "text", "text": text}]
    return {"messages": [{"role": "user", "content": content}], "max_tokens": max_tokens}


def _ask(server: ChildServer, body: Body) -> TimedCompletion:
    """Ask for a greedy answer. Unlike `Server.ask`, this leaves the prefix cache on."""
    greedy = {"samplers": ["top_k"], "top_k": 1} if isinstance(server, LlamaServer) else {}
    try:
        return ask(server.url, {**body, **greedy, "temperature": 0})
    except RequestFailed as error:
        raise server.failed(str(error)) from None


def _decode_speed(server: ChildServer, answer: TimedCompletion) -> float:
    if answer.completion_tokens < 2:
        raise server.failed("its answer is too short to be timed")
    return (answer.completion_tokens - 1) / (answer.total_s - answer.first_s)
