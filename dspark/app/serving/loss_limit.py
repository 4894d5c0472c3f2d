"""Decides when a server has lost the parts of its model so often that another load would only fail again."""

from collections.abc import Mapping

from dspark.process.children.restart import FailureHistory, RestartPolicy

POLICY = RestartPolicy(delays_s=(0,), max_restarts=5, window_s=600)


class LossLimit:
    """The recent losses of one server. It reads no clock."""

    def __init__(self) -> None:
        self._failures = FailureHistory()
        self._decode_passes = 0
        self._tokens_by_request: Mapping[str, int] = {}

    def note_progress(self, decode_passes: int, tokens_by_request: Mapping[str, int]) -> None:
        """Forget the earlier losses if the engine has got on since the last one. Call this before `allows_another`.

        Every request that outlived that loss must have a new token. One that has none may be what causes the losses,
        as when its prompt overfills a rank.
        """
        is_any_stuck = any(self._tokens_by_request.get(name) == count for name, count in tokens_by_request.items())
        if decode_passes != self._decode_passes and not is_any_stuck:
            self._failures.clear()
        self._decode_passes = decode_passes
        self._tokens_by_request = tokens_by_request

    def allows_another(self, now_s: float) -> bool:
        """Count a loss, and return whether the model is to be loaded again."""
        return self._failures.record(POLICY, now_s) is not None
