"""The options of a training run that takes seconds."""

from pathlib import Path

from dspark.training.run import TrainOptions


def options_for(target: Path, output: Path) -> TrainOptions:
    return TrainOptions(
        output=output,
        target=str(target),
        tokens=1500,
        blocks=4 * 320,
        layers=1,
        taps="0,1,2",
        block=3,
        rank=8,
        draft_vocab=120,
        learning_rate=2e-3,
        rows=8,
        seed=5,
    )
