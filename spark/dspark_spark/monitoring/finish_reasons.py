"""The values of `finish_reason`, which the engine reports, the endpoint returns, and the metrics use as labels."""

FINISH_STOP = "stop"
FINISH_LENGTH = "length"
FINISH_ABORT = "abort"
FINISH_ERROR = "error"
