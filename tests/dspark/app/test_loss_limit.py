"""When the server of a split model gives up. Each loss is given as the engine's decode passes and its requests."""

import pytest

from dspark.app.serving.loss_limit import LossLimit


@pytest.mark.parametrize(
    ("describe_loss", "interval_s", "survived_losses"),
    [
        pytest.param(lambda n: (n, {"chat": 10 + n}), 1, 20, id="a stream that gets on"),
        pytest.param(lambda n: (n, {}), 1, 20, id="answers between idle losses"),
        pytest.param(lambda n: (0, {}), 1, 5, id="a rank that dies after each load"),
        pytest.param(lambda n: (0, {}), 200, 20, id="rare losses of an unused server"),
        pytest.param(lambda n: (n, {"chat": 10 + n, "overfills": 4000}), 1, 5, id="a request that never gets on"),
    ],
)
def test_only_losses_without_progress_make_the_server_give_up(describe_loss, interval_s, survived_losses):
    limit = LossLimit()
    verdicts = []
    for number in range(20):
        limit.note_progress(*describe_loss(number))
        verdicts.append(limit.record_loss_and_may_reload(number * interval_s))
    assert [*verdicts, False].index(False) == survived_losses
