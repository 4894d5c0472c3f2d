"""A tiny target and a small corpus that it wrote, shared by the training tests."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.loading import load_target, read_weights
from dspark.models.files.target_source import TargetSource
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.random_models.tiny_pair import drafter_config, write_target
from dspark.targets.source import open_target
from dspark.training.corpus import CorpusProgress, CorpusSettings, CorpusWriter
from dspark.training.dataset import Corpus
from dspark.training.first_weights import with_copied_layers
from dspark.training.instructions import ModelWritten
from dspark.training.scripts import Scripts
from dspark.training.trainer import Trainer, TrainSettings

SETTINGS = CorpusSettings(
    answer_temperatures=((0.0, 0.35), (0.6, 0.1), (1.0, 0.55)),
    tap_layers=(0, 1, 2),
    rows=6,
    max_instruction=8,
    max_prompt=120,
    max_answer=15,
    sequences_per_shard=10,
    seed=3,
)


@dataclass(frozen=True)
class Written:
    """A target and the corpus that it wrote."""

    target: Path
    source: TargetSource
    model: TargetModel
    tokenizer: ChatTokenizer
    corpus: Path

    def writer(
        self, directory: Path, settings: CorpusSettings = SETTINGS, scripts: Scripts | None = None, excluded=()
    ) -> CorpusWriter:
        return CorpusWriter(self.model, self.tokenizer, settings, directory, scripts or ModelWritten(), excluded)

    def read(self, taps: tuple[int, ...] = SETTINGS.tap_layers, directory: Path | None = None) -> Corpus:
        return Corpus(directory or self.corpus, taps, no_head)

    def drafter(self, **changes: object) -> DrafterConfig:
        return drafter_config(self.source.config, **changes)


def no_head():
    pytest.fail("the target's head was asked for")


def quiet(progress: CorpusProgress) -> None:
    """No report."""


@pytest.fixture(scope="session")
def written(tmp_path_factory: pytest.TempPathFactory) -> Written:
    root = tmp_path_factory.mktemp("training")
    # A dozen ends of text, so that a random model ends some of its answers by itself.
    target = write_target(root / "target", seed=2, scale=0.06, eos_token_id=[257, *range(100, 112)])
    source = open_target(str(target))
    model = load_target(source, device="cpu", dtype=torch.float32)
    result = Written(target, source, model, source.tokenizer(), root / "corpus")
    result.writer(result.corpus).run(600, quiet)
    return result


MakeTrainer = Callable[..., Trainer]


@pytest.fixture
def make_trainer(written: Written, tmp_path: Path) -> MakeTrainer:
    """Build a trainer with fresh weights; keyword arguments change its settings."""

    def make(name: str = "run", *, corpus: Corpus | None = None, **changes: object) -> Trainer:
        corpus = corpus or written.read((0, 2))
        ids = corpus.draft_vocabulary(150, always=(257,))
        config = written.drafter(draft_vocab_size=len(ids), layers=2)
        weights = with_copied_layers(config, dict(read_weights(written.source)), ids, seed=4)
        values: dict[str, object] = {"steps": 6, "sequences": 3, "anchors": 5, "save_every": 3, "evaluate_every": 3}
        settings = TrainSettings(**{**values, **changes})  # type: ignore[arg-type]
        return Trainer(config, weights, ids, corpus, settings, tmp_path / name)

    return make
