"""Limits how often a split model is reloaded after a *loss*, which is the failure of a rank, stage or RPC server."""

from collections.abc import Mapping

from dspark.process.children.restart import FailureHistory, RestartPolicy

POLICY = RestartPolicy(delays_s=(0,), max_restarts=5, window_s=600)


class LossLimit:
    """The recent losses of one server. The caller supplies the time."""

    def __init__(self) -> None:
        self._failures = FailureHistory()
        self._decode_passes = 0
        self._tokens_by_request: Mapping[str, int] = {}

    def note_progress(self, decode_passes: int, tokens_by_request: Mapping[str, int]) -> None:
        """Forget earlier losses if the engine has made progress since the last loss. Call it before recording one.

        Progress means that every request that survived that loss has a new token. A request without a new token may be
        causing the losses, for example if its prompt exhausts a rank's memory.
        """
        is_any_stuck = any(self._tokens_by_request.get(name) == count for name, count in tokens_by_request.items())
        if decode_passes != self._decode_passes and not is_any_stuck:
            self._failures.clear()
        self._decode_passes = decode_passes
        self._tokens_by_request = tokens_by_request

    def record_loss_and_may_reload(self, now_s: float) -> bool:
        """Count a loss, and return whether the model is to be loaded again."""
        return self._failures.record(POLICY, now_s) is not None
