"""The door for targets: a third engine, known to this file alone, serves an architecture that dspark does not know.

Run as a program, this file is `dspark` with that engine in the register.
"""

import json
import random
import subprocess
import sys
import urllib.request
from contextlib import contextmanager
from copy import replace
from pathlib import Path

import numpy as np
import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.serving import model_setup, standalone
from dspark.app.serving.placement import place
from dspark.drafters import draft_model
from dspark.drafters.kind import DraftChain, DraftPolicy, LoadSettings
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.models.config import ModelConfigError
from dspark.models.description import ModelDescription
from dspark.models.engines.engine import ModelEngine
from dspark.models.engines.register import ENGINES
from dspark.models.segments import ForwardResult
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.random_models.gguf_writer import new_gguf
from dspark.startup.memory_use import MemoryAmount
from dspark.startup.plan import make_plan
from dspark.startup.settings import ModelOptions, ParallelismOptions
from dspark.startup.worker_origin import WorkerOrigin
from dspark.targets.source import GgufSource, open_target
from dspark_proto import Lane

ROLLBACK = 3
STORY = "one two three, one two three, one two four, one two three, one two five"
PROMPT = "A prompt that is longer than a block of the prefix cache, and ends with a sign >"
ALPHABET = sorted(pre_tokenizers.ByteLevel.alphabet())


class Reciter:
    """A mock target that recites its story after the last '>', in capitals if the text begins with '!'.

    It refuses the calls that its description does not promise.
    """

    def __init__(self, description, story):
        self.description, self._story = description, story
        self._text = bytes_tokenizer()

    def new_cache(self, slots, length, pool=None):
        return [[] for _ in range(slots)]

    def copy_kv(self, cache, source, slot, count, start=0):
        raise AssertionError("it has no prefixes")

    def free_slot(self, cache, slot, keep=0):
        cache[slot] = []

    def forward(self, cache, segments, *, tap_layers=(), logit_rows=None):
        assert not tap_layers
        best = []
        for segment in segments:
            held = cache[segment.slot]
            assert segment.start == 0 or 0 <= len(held) - segment.start <= ROLLBACK
            del held[segment.start :]
            for token in segment.tokens:
                held.append(token)
                best.append(self.after(held))
        rows = best if logit_rows is None else [best[row] for row in logit_rows]
        return ForwardResult(20 * np.eye(256, dtype=np.float32)[rows], np.empty((len(best), 0), np.uint16))

    def after(self, tokens):
        text = self._text.decode(tokens)
        letter = self._story[len(text.rpartition(">")[2]) % len(self._story)]
        return self._text.encode(letter.upper() if text.startswith("!") else letter)[0]


def bytes_tokenizer():
    tokenizer = Tokenizer(models.BPE({letter: token for token, letter in enumerate(ALPHABET)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    return ChatTokenizer(tokenizer, "", special_tokens={}, eos_ids=())


class ToyEngine(ModelEngine):
    dtype, kernels = "letters", "python"

    def __init__(self, source, options):
        super().__init__(source, options)
        self._story = story_of(source)
        sizes = source.file.sizes()
        self.description = ModelDescription(
            sizes.hidden_size,
            sizes.vocab_size,
            sizes.layers,
            sizes.tied_embeddings,
            max_context=65536,
            has_constant_pass_time=False,
            position_bytes=1024,
            slot_bytes=1 << 20,
            eos_ids=(ALPHABET.index("."),),
            rollback=ROLLBACK,
            cuts_anywhere=True,
        )

    @staticmethod
    def check_options(options):
        if options.needs_packed:
            raise ModelConfigError(f"{options.needs_packed}: a story has no weights")

    @staticmethod
    def tokenizer(source):
        story_of(source)
        return bytes_tokenizer()

    def weight_bytes(self):
        return 1 << 20

    def _load(self, positions, share):
        return Reciter(self.description, self._story)


def story_of(source):
    if not isinstance(source, GgufSource) or not (story := source.file.container.optional("reciter.story", "")):
        raise ModelConfigError("it has no story")
    return story


def write_reciter(path, story=STORY + "."):
    with new_gguf(path, "reciter", {"embedding_length": 64, "block_count": 4, "story": story}) as writer:
        writer.add_tensor("token_embd.weight", np.ones((256, 64), np.float32))
    return str(path)


@pytest.fixture
def reciter(tmp_path, monkeypatch):
    monkeypatch.setitem(ENGINES, "toy", f"{__name__}:ToyEngine")
    return write_reciter(tmp_path / "reciter.gguf")


@contextmanager
def started(*words):
    """Its lines up to the one that says where it listens, and that address."""
    command = [sys.executable, __file__, *words, "--threads", "1", "--max-context", "256"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            lines = ""
            while not (line := process.stdout.readline()).startswith(("ready: ", "worker ready ")):
                assert line, lines
                lines += line
            yield lines, next(word for word in line.split() if "://" in word)
        finally:
            process.kill()


def fetch(url, body=None):
    request = urllib.request.Request(url, body and json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=120) as answer:
        return json.load(answer)


def recite(url):
    """Two prompts twice each, so that slots are used again. Returns the counts of the last answer."""
    for prompt, story in [("!" + PROMPT, STORY.upper())] * 2 + [(PROMPT, STORY)] * 2:
        answer = fetch(f"{url}/v1/completions", {"prompt": prompt, "max_tokens": 150, "temperature": 0})
        assert (answer["choices"][0]["text"], answer["choices"][0]["finish_reason"]) == (story, "stop")
        assert answer["usage"]["prompt_tokens_details"]["cached_tokens"] == 0
    return answer["speculation"]


@pytest.mark.expensive
@pytest.mark.system
def test_a_bare_serve_finds_the_engine_and_copies_drafts(reciter):
    with started("serve", reciter, "--port", "0", "--fixed-depth", "--slots", "2") as (lines, url):
        counts, facts = recite(url), fetch(f"{url}/version")["engine"]
    assert 0 < counts["accepted"] < counts["drafted"]
    wanted = {"engine": "toy", "dtype": "letters", "kernels": "python", "num_speculative_tokens": ROLLBACK}
    assert {name: facts[name] for name in wanted} == wanted
    for said in (
        "(toy engine, letters, 1 CPU thread)",
        "no prefix is cached",
        "'reciter' is not supported",
    ):
        assert said in lines


@pytest.mark.expensive
@pytest.mark.system
def test_it_runs_a_draft_model_in_a_worker(reciter, tmp_path):
    pair = [reciter, "--drafter", write_reciter(tmp_path / "small.gguf", STORY.replace("two", "too")), "--engine=toy"]
    verifier = ["--port", "0", "--fixed-depth", "--draft-deadline-ms", "60000"]
    with (
        started("worker", *pair, "--listen", "tcp://127.0.0.1:0", "--work-ahead", "on") as (_, address),
        started("spark", *pair, "--worker", address, *verifier) as (_, url),
    ):
        counts = recite(url)
        assert fetch(f"{url}/version")["engine"]["num_speculative_tokens"] == ROLLBACK
    assert len(STORY) / 2 < counts["accepted"] < counts["drafted"]


def test_a_draft_model_is_never_taken_back_too_far(reciter):
    model = model_setup.open_engine(ModelOptions(reciter, dtype="packed")).load()
    contexts, dice = ModelContexts(model, 2, 400, rollback=ROLLBACK, copies_prefixes=False), random.Random(0)
    for _ in range(20):
        contexts.open(slot := dice.randrange(2), None)
        text = contexts.text(slot)
        text += bytes_tokenizer().encode(dice.choice(["!ab>", "!a>", "a>"]))
        for _ in range(10):
            tail = dice.choices(range(2), k=dice.randint(1, 8))
            assert contexts.logits([(slot, tail)]).logits.argmax() == model.after([*text, *tail])
            text += dice.choices(range(2), k=dice.randint(0, 3))
            if dice.random() < 0.3 and contexts.backlog(slot):
                contexts.compute(slot, 4)


def test_a_draft_model_drafts_no_more_than_it_can_take_back(reciter):
    target = standalone.open_pair(ModelOptions(reciter, dtype="packed"), "{}").outline
    drafter = draft_model.load(Path(reciter), target, LoadSettings("cpu", "packed", 1, 64))
    drafter.open(0, None)
    chain = DraftChain(0, 8, DraftPolicy(0, 1, Lane.RATIO), [0])
    drafter.begin([chain])
    while len(chain.tokens) < 9 and next(drafter.next_logits([chain])) is not None:
        chain.tokens.append(1)
    assert (len(chain.tokens) - 1, drafter.works_ahead, drafter.has_constant_pass_time) == (ROLLBACK + 1, False, False)


def test_the_context_is_planned_from_the_description(reciter):
    engine = model_setup.open_engine(ModelOptions(reciter, dtype="packed"))

    def tokens(**changes):
        engine.description = replace(engine.description, **changes)
        return make_plan(
            engine.footprint(), MemoryAmount((1 + 4 * 8 * 17) << 20), ModelOptions(slots=8)
        ).shape.max_context

    assert tokens() == 16384  # a quarter of the memory beside the weights gives each slot 17 MiB
    assert tokens(slot_bytes=2 << 20) == 14336
    assert tokens(cache_grows=True) == 32768
    assert tokens(position_bytes=0) == 65536


def test_a_drafter_that_needs_taps_is_refused_if_named_and_else_replaced(reciter, tmp_path, tiny_pair, monkeypatch):
    config = json.loads((tiny_pair.drafter / "config.json").read_text())
    (tmp_path / "config.json").write_text(
        json.dumps(config | {"vocab_size": 256, "num_target_layers": 4, "mask_token_id": 0})
    )
    (tmp_path / "model.safetensors").touch()  # without weights, the folder would stand for its GGUF
    machine, said = ModelOptions(reciter, dtype="packed"), []
    with pytest.raises(ModelConfigError, match="the engine toy gives no taps: name a draft model"):
        standalone.open_pair(machine, json.dumps({"model": str(tmp_path)}))
    monkeypatch.setattr("dspark.startup.drafter_choice._find_default_drafter", lambda *_, **__: (str(tmp_path), None))
    with pytest.raises(ModelConfigError, match="gives no taps"):
        standalone.open_pair(machine, "{}", worker_origin=WorkerOrigin.USER)
    pair = standalone.open_pair(machine, "{}", said.append)
    assert (pair.drafter, pair.speculative.is_prompt_lookup, "gives no taps" in said[-1]) == (None, True, True)


def test_without_any_rollback_nothing_is_drafted(reciter, monkeypatch):
    monkeypatch.setattr(sys.modules[__name__], "ROLLBACK", 0)
    pair = standalone.open_pair(ModelOptions(reciter, dtype="packed"), json.dumps({"model": reciter}))
    assert (pair.drafter, pair.lookup_settings(beside_drafter=True)) == (None, None)


def test_a_refusal_has_the_reason_of_every_engine(reciter, tmp_path):
    silent = ModelOptions(write_reciter(tmp_path / "silent.gguf", ""), dtype="packed")
    with pytest.raises(ModelConfigError, match=r"'reciter' is not .* \(engine packed and torch\); it has no story \("):
        model_setup.open_engine(silent)
    with pytest.raises(ModelConfigError, match=r"^--engine toy: it has no story$"):
        model_setup.open_engine(replace(silent, engine="toy"))
    with pytest.raises(ModelConfigError, match=r"^--tensor-parallel-size 2: the engine runs on one rank only"):
        model_setup.open_engine(
            ModelOptions(reciter, dtype="packed", engine="toy"), place(ParallelismOptions(tensor_parallel_size=2), {})
        )


def test_doctor_says_which_engine_serves_it(reciter):
    found, refused = (
        CliRunner().invoke(cli.app, ["doctor", reciter, "--json", *more]) for more in ([], ["--engine=torch"])
    )
    cache = "1.0 KiB a token, and 1.0 MiB a slot for its state"
    assert (found.exit_code, json.loads(found.output)["choices"]) == (0, {"engine": "toy", "cache": cache})
    assert (refused.exit_code, "--engine torch: general.architecture" in refused.output) == (1, True)


def test_a_launchers_host_takes_it(reciter):
    from dspark.app.launcher import inspection
    from dspark.app.launcher.start_checks import ModelRequirements

    assert inspection._inspect_target(reciter, "spark", 1, False)["digest"] == open_target(reciter).identity()
    ModelRequirements("worker", 1, 0, None, None, {"engine": "toy"}).check_drafters(reciter, [reciter])
    with pytest.raises(ModelConfigError, match="give at most 65536"):
        ModelRequirements("spark", 1, 65537, None, None, {"engine": "toy"}).check_target(reciter)


if __name__ == "__main__":
    ENGINES["toy"] = "__main__:ToyEngine"
    cli.main()
