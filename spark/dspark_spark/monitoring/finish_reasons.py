"""Why a request ends: what the engine reports, the endpoint answers with, and the metrics count by."""

FINISH_STOP = "stop"
FINISH_LENGTH = "length"
FINISH_ABORT = "abort"
FINISH_ERROR = "error"
