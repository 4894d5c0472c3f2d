"""The corpus that a target writes for itself: what a sequence holds, interruption, resumption, refusals."""

import json
import sys
from copy import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from dspark.errors import UserError
from dspark.models.engines.on_torch.loading import load_target
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.native import step_library
from dspark.random_models import tiny_hybrid
from dspark.random_models.tiny_pair import write_target
from dspark.targets.source import open_target
from dspark.training.corpus import CorpusProgress, CorpusWriter, _sample, read_progress, stored_taps, template_parts
from dspark.training.dataset import Corpus
from dspark.training.instructions import ModelWritten
from dspark.training.near_copies import NearCopies
from dspark.training.prompt_file import PromptFile, read_prompt_file
from dspark.training.served_answers import ServedChats
from dspark.training.shards import BEST, ShardSequence, read_shard
from tests.dspark.training.conftest import SETTINGS, Written, no_head, quiet

pytestmark = pytest.mark.system


def everything(directory: Path) -> list[ShardSequence]:
    files = sorted(directory.glob("shard-*.safetensors"))
    return [s for file in files for s in read_shard(file, SETTINGS.tap_layers, SETTINGS.tap_layers, no_head)]


@pytest.fixture(scope="module")
def sequences(written: Written) -> list[ShardSequence]:
    return everything(written.corpus)


def assert_rows_of(s: ShardSequence, network, *, taps_error: float, rtol: float) -> None:
    fed = [Segment(0, 0, s.tokens[:-1].tolist())]
    fresh = network.forward(network.new_cache(1, s.positions), fed, tap_layers=SETTINGS.tap_layers)
    ours, theirs = (taps.float().unflatten(1, (-1, 32)) for taps in (s.taps(), fresh.taps))
    assert ((ours - theirs).abs() <= taps_error * theirs.abs().amax(-1, keepdim=True)).all()
    law, (ids, probabilities) = torch.softmax(fresh.logits[s.answer_start - 1 :], -1), s.top_tokens()
    torch.testing.assert_close(probabilities.float(), law.gather(1, ids.long()), rtol=rtol, atol=1e-6)
    torch.testing.assert_close(probabilities.float(), law.topk(BEST).values, rtol=rtol, atol=1e-6)


def test_template_parts(written: Written) -> None:
    prefix, turn = template_parts(written.tokenizer)
    assert written.tokenizer.encode("<|user|>") == prefix
    assert written.tokenizer.encode("<|end|><|assistant|>") == turn


@pytest.mark.parametrize("template", ["fixed", "{{ messages[0].content }}<|end|>", "<|user|>{{ messages[0].content }}"])
def test_templates_that_cannot_start_or_end_an_instruction_are_refused(tmp_path: Path, template: str) -> None:
    directory = write_target(tmp_path)
    (directory / "tokenizer_config.json").write_text(json.dumps({"chat_template": template}))
    with pytest.raises(UserError, match="chat template must put something before and after"):
        template_parts(open_target(str(directory)).tokenizer())


def test_sequences_have_the_shape_of_a_conversation(written: Written, sequences: list[ShardSequence]) -> None:
    _, turn = template_parts(written.tokenizer)
    assert len(sequences) >= 40
    for s in sequences:
        tokens = s.tokens.tolist()
        assert (len(s.taps()), len(s.top_tokens().ids)) == (len(tokens) - 1, len(tokens) - s.answer_start)
        assert tokens[s.answer_start - len(turn) : s.answer_start] == turn
        assert s.answer_start <= SETTINGS.max_prompt
        answer = tokens[s.answer_start :]
        assert 1 <= len(answer) <= SETTINGS.max_answer
        assert not set(written.tokenizer.eos_ids) & set(answer[:-1])
    assert any(s.tokens[: s.answer_start].tolist().count(turn[-1]) > 1 for s in sequences)  # a second turn


def test_sequences_vary(written: Written, sequences: list[ShardSequence]) -> None:
    assert len({tuple(s.tokens.tolist()) for s in sequences}) == len(sequences)
    assert {s.temperature for s in sequences} == {0.0, 0.6, 1.0}
    answers = [len(s.tokens) - s.answer_start for s in sequences]
    assert min(answers) < SETTINGS.max_answer  # some ended by themselves
    assert max(answers) == SETTINGS.max_answer


def test_rows_equal_a_fresh_forward_of_the_tokens(written: Written, sequences: list[ShardSequence]) -> None:
    """Whatever its slot held before, and whichever rows it shares in its shard: they are those of its own text."""
    for s in sequences:
        assert_rows_of(s, written.model, taps_error=0.013, rtol=2e-3)


def test_shared_positions_are_stored_once_in_a_byte_a_value(written: Written, sequences: list[ShardSequence]) -> None:
    shard = load_file(written.corpus / "shard-00000.safetensors")
    beginnings = {
        tuple(s.tokens[: n + 1].tolist()) for s in sequences[: len(shard["meta"])] for n in range(s.positions)
    }
    assert shard["tap_codes"].nbytes == len(beginnings) * 3 * 64 < len(shard["tap_rows"]) * 3 * 64


def test_greedy_answers_are_the_targets_argmax(written: Written, sequences: list[ShardSequence]) -> None:
    greedy = [s for s in sequences if s.temperature == 0]
    assert greedy
    for s in greedy:
        tokens = s.tokens.tolist()
        logits = written.model.forward(written.model.new_cache(1, len(tokens)), [Segment(0, 0, tokens)]).logits
        rows = logits[s.answer_start - 1 : -1]
        chosen = rows.gather(1, s.tokens[s.answer_start :].long()[:, None]).squeeze(1)
        torch.testing.assert_close(chosen, rows.max(-1).values, rtol=0, atol=1e-4)


def test_progress_counts_what_is_on_disk(written: Written, sequences: list[ShardSequence]) -> None:
    progress = read_progress(written.corpus)
    assert progress.sequences == len(sequences)
    assert progress.answer_tokens == sum(len(s.tokens) - s.answer_start for s in sequences) >= 600
    assert progress.tokens == sum(s.positions for s in sequences)
    assert progress.shards == len(list(written.corpus.glob("shard-*.safetensors"))) > 1
    assert stored_taps(written.corpus) == SETTINGS.tap_layers
    assert not list(written.corpus.glob("*.partial"))


def test_a_finished_corpus_is_left_alone(written: Written) -> None:
    before = {p.name: p.read_bytes() for p in written.corpus.iterdir()}
    written.writer(written.corpus).run(600, quiet)
    assert {p.name: p.read_bytes() for p in written.corpus.iterdir()} == before


class _Stop:
    """Interrupts a writer when it has finished so many shards."""

    def __init__(self, shards: int) -> None:
        self._shards = shards

    def __call__(self, progress: CorpusProgress) -> None:
        if progress.shards >= self._shards:
            raise KeyboardInterrupt


def test_an_interrupted_corpus_is_continued(written: Written, tmp_path: Path) -> None:
    with pytest.raises(KeyboardInterrupt):
        written.writer(tmp_path).run(400, _Stop(1))
    (tmp_path / "shard-00001.partial").write_bytes(b"half a shard")
    first = (tmp_path / "shard-00000.safetensors").read_bytes()
    done = read_progress(tmp_path)
    assert (done.shards, done.sequences) == (1, len(everything(tmp_path)))
    written.writer(tmp_path).run(400, quiet)
    assert (tmp_path / "shard-00000.safetensors").read_bytes() == first
    shards = [load_file(str(p)) for p in sorted(tmp_path.glob("shard-*.safetensors"))]
    assert len(shards) == read_progress(tmp_path).shards > 1
    assert not torch.equal(shards[0]["tokens"][:60], shards[1]["tokens"][:60])  # not the same text once more
    assert read_progress(tmp_path).answer_tokens >= 400


def test_the_same_seed_writes_the_same_corpus(written: Written, tmp_path: Path) -> None:
    for name, seed in (("a", 3), ("b", 3), ("c", 4)):
        written.writer(tmp_path / name, replace(SETTINGS, seed=seed)).run(80, quiet)
    a, b, c = ((tmp_path / name / "shard-00000.safetensors").read_bytes() for name in "abc")
    assert a == b != c


def test_other_taps_in_one_directory_are_refused(written: Written) -> None:
    with pytest.raises(UserError, match=r"holds taps of the layers \[0, 1, 2\], not \[0, 2\]"):
        written.writer(written.corpus, replace(SETTINGS, tap_layers=(0, 2))).run(10_000, quiet)


def test_the_shortest_limits_work(written: Written, tmp_path: Path) -> None:
    settings = replace(SETTINGS, max_instruction=1, max_answer=1, rows=20)
    written.writer(tmp_path, settings).run(200, quiet)
    corpus = written.read(directory=tmp_path)
    assert max(len(s.tokens) - s.answer_start for s in corpus.training) == 1


def test_a_target_with_a_recurrent_state_reads_each_prompt_from_its_start(tmp_path: Path) -> None:
    source = open_target(str(tiny_hybrid.write(tmp_path / "target")))
    model, settings = load_target(source, device="cpu", dtype=torch.float32), replace(SETTINGS, rows=2, max_answer=3)
    CorpusWriter(model, source.tokenizer(), settings, tmp_path, ModelWritten()).run(12, quiet)
    found = everything(tmp_path)
    assert len(found) > 2
    for s in found:
        assert_rows_of(s, model, taps_error=0.02, rtol=0.05)


def test_a_context_that_is_too_short_is_refused(tmp_path: Path) -> None:
    source = open_target(str(write_target(tmp_path, max_position_embeddings=40)))
    model = load_target(source, device="cpu", dtype=torch.float32)
    tokenizer: ChatTokenizer = source.tokenizer()
    with pytest.raises(UserError, match="do not fit the target's context of 40"):
        Written(tmp_path, source, model, tokenizer, tmp_path).writer(tmp_path)


def test_sampling_follows_the_temperature() -> None:
    logits = torch.tensor([0.0, 1.0, 2.0, float("-inf")]).expand(1000, 4)
    greedy, points = torch.full((1000,), 2), [i / 1000 for i in range(1000)]
    for temperature in (0.5, 1.0):
        share = torch.bincount(torch.tensor(_sample(logits, greedy, [temperature] * 1000, points)), minlength=4) / 1000
        torch.testing.assert_close(share, torch.softmax(logits[0] / temperature, -1), rtol=0, atol=0.002)
        assert share[3] == 0
    assert _sample(logits[:3], greedy[:3], [0, 1, 0], [0, 0, 0]) == [2, 0, 2]


def file_of(written: Written, path: Path, conversations: list[list[str]]) -> PromptFile:
    said = [{"role": "assistant", "content": "the file's own"}]
    lines = ([m for turn in turns for m in ({"role": "user", "content": turn}, *said)] for turns in conversations)
    path.write_text("\n".join(map(json.dumps, lines)))
    return read_prompt_file(path, ServedChats(written.tokenizer, written.source.config), SETTINGS.max_prompt, seed=1)


def asked(written: Written, directory: Path) -> list[str]:
    return [written.tokenizer.decode(s.tokens[: s.answer_start].tolist()) for s in everything(directory)]


def test_an_interruption_neither_loses_nor_repeats_a_prompt(written: Written, tmp_path: Path) -> None:
    prompts, corpus = file_of(written, tmp_path / "p", [[str(i)] for i in range(200)]), tmp_path / "corpus"
    with pytest.raises(KeyboardInterrupt):
        written.writer(corpus, scripts=prompts).run(400, _Stop(1))
    written.writer(corpus, scripts=prompts).run(400, quiet)
    progress = read_progress(corpus)
    finished = set(range(progress.begun)) - set(progress.under_way)
    assert len(progress.under_way) == SETTINGS.rows
    assert sorted(asked(written, corpus)) == sorted(
        next(prompts.script(n, None)).messages[0]["content"] for n in finished
    )


def test_every_turn_of_a_file_is_answered_until_one_is_too_long_or_a_benchmarks(
    written: Written, tmp_path: Path
) -> None:
    conversations = [["A?", "B?"], ["C?", "D?" * 100, "E?"], ["F?", "Why is the sky blue?", "G?"], ["H?"], ["I?"]]
    prompts, corpus = file_of(written, tmp_path / "p", conversations), tmp_path / "corpus"
    written.writer(corpus, scripts=prompts, excluded=NearCopies(["Explain why the sky is blue."])).run(300, quiet)
    texts, progress = asked(written, corpus), read_progress(corpus)
    assert {text[-2:] for text in texts} == {"A?", "B?", "C?", "F?", "H?", "I?"}
    assert all(text.startswith("A?") and "own" not in text for text in texts if text.endswith("B?"))
    assert (progress.too_long, progress.excluded) == (1, 1)
    assert sum(s.temperature != 1 for s in everything(corpus)) <= 6  # a prompt that comes again is sampled
    held = {text[:2] for text, s in zip(texts, everything(corpus), strict=True) if s.held_out}
    assert len(held) == 1
    assert all(s.held_out for text, s in zip(texts, everything(corpus), strict=True) if text[:2] in held)


def test_writing_goes_on_until_an_answer_is_not_held_out(written: Written, tmp_path: Path) -> None:
    prompts = file_of(written, tmp_path / "p", [[f"{number}?", "Why?"] for number in range(20)])
    written.writer(tmp_path / "corpus", replace(SETTINGS, rows=1), prompts).run(1, quiet)
    corpus = written.read(directory=tmp_path / "corpus")
    assert (len(corpus.held_out), len(corpus.training)) == (2, 2)


def test_prompts_of_which_none_may_be_answered_end_the_run(written: Written, tmp_path: Path) -> None:
    prompts = file_of(written, tmp_path / "p", [["one"], ["two"]])
    with pytest.raises(UserError, match="no prompt is left"):
        written.writer(tmp_path / "corpus", scripts=prompts, excluded={"one", "two"}).run(100, quiet)


@pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
def test_a_packed_target_writes_the_rows_of_torchs_network(tmp_path: Path) -> None:
    source = open_target(str(write_target(tmp_path / "target", head_dim=32, scale=0.12)))
    model = PackedTarget(source.config, dict(source.stored()))
    CorpusWriter(model, source.tokenizer(), SETTINGS, tmp_path / "corpus", ModelWritten()).run(200, quiet)
    network = load_target(source, device="cpu", dtype=torch.float32)
    for s in Corpus(tmp_path / "corpus", SETTINGS.tap_layers, no_head).training:
        assert_rows_of(s, network, taps_error=0.02, rtol=0.05)


@pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX modes")
def test_only_its_owner_can_read_a_corpus(written):
    assert written.corpus.stat().st_mode & 0o077 == 0
