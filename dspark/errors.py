"""Errors that a user can fix: the command line prints them as one line and ends with status 2."""

import errno


class UserError(ValueError):
    """Configuration or files are not what they must be; the text names the field and the remedy.

    The text is `OPTION VALUE: REASON: REMEDY`, without the parts that are empty. Most errors give all of it as
    `reason`. Give the parts separately if a caller rewords the error, so that it need not parse the text.
    """

    needs_torch = False
    """Whether installing torch is the remedy, which `make serve` then applies."""

    def __init__(self, reason: str = "", *, option: str = "", value: object = "", remedy: str = "") -> None:
        self.option = option
        self.value = str(value)
        self.reason = reason
        self.remedy = remedy
        super().__init__(self._format(option))

    def rename_option(self, old: str, new: str = "") -> str:
        """Return the error's text with the option `old` renamed to `new`. An empty `new` leaves the option out."""
        return self._format(new) if self.option == old else str(self)

    def _format(self, option: str) -> str:
        subject = " ".join(filter(None, (option, self.value)))
        return ": ".join(filter(None, (subject, self.reason, self.remedy)))


class MissingTorchError(UserError):
    """A feature needs torch, which is not installed."""

    needs_torch = True


class WeightsChangedError(UserError):
    """The weights that the server started with have been overwritten, or are out of its reach."""


class GroupBrokenError(RuntimeError):
    """The ranks did not connect, or one died, stalled or diverged. Starting all of them again may help."""

    EXIT_STATUS = 75  # EX_TEMPFAIL


class DeviceFailedError(RuntimeError):
    """A GPU refuses every call of this process. Only a new process can help."""

    EXIT_STATUS = 69  # EX_UNAVAILABLE


class HungError(RuntimeError):
    """A thread has made no progress in time. It cannot be ended, so only a new process can help."""

    EXIT_STATUS = 70  # EX_SOFTWARE


class CommandFailedExit(SystemExit):
    """Ends a command with status 1 and one line, for a failure that is no fault of its configuration."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"dspark: {reason}")
        self.reason = reason


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether the system has refused host memory: for an object, a mapping or a new thread's stack."""
    if isinstance(error, OSError):
        return error.errno == errno.ENOMEM
    return isinstance(error, MemoryError) or (isinstance(error, RuntimeError) and "start new thread" in str(error))


def describe_unreadable(file: object, error: OSError) -> str:
    """Return the message for a file that cannot be opened or mapped, with the remedy for its cause."""
    is_memory = is_out_of_memory(error)
    remedy = "free some memory, or raise its limit (`ulimit -v`)" if is_memory else "check its path and permissions"
    return f"{file} cannot be read ({error.strerror}): {remedy}"


def describe_error(error: Exception) -> str:
    """Return an error's text for a message. An unforeseen error also gets its type, without which it says little."""
    if isinstance(error, MemoryError):
        return f"no memory is left ({error})" if str(error) else "no memory is left"
    is_foreseen = isinstance(error, UserError | GroupBrokenError | DeviceFailedError | HungError | OSError)
    return str(error) if is_foreseen and str(error) else repr(error)
