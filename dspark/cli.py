"""The entry point of the `dspark` command, and of `python -m dspark.cli`, through which child processes start."""

import gc
import os
import signal
import sys


def _leave_pid_1() -> None:
    """Fork and continue in the child, so that dspark does not run as a container's PID 1."""
    # The kernel would drop a SIGTERM that arrives during the import below.
    handler = signal.signal(signal.SIGTERM, lambda number, frame: os._exit(128 + number))
    from dspark import system

    system.fork_if_first_process()
    signal.signal(signal.SIGTERM, handler)


def _has_running_server() -> bool:
    from dspark.app.instances import registry

    return bool(registry.running())


def main() -> None:
    """Import the command line and run it."""
    # The variable, from `dspark.system.init_process`, means that the child of PID 1 has called exec to get here again.
    if os.getpid() == 1 or "_DSPARK_CHILD_OF_INIT" in os.environ:
        _leave_pid_1()
    # During the imports there is nothing to clean up, so Ctrl-C may end the process at once, without a traceback.
    handler = signal.getsignal(signal.SIGINT)
    if handler is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    # Imports leave little garbage, so collecting during them would only add a tenth to their time.
    gc.disable()
    from dspark.app.instances import head_start
    from dspark.process.children import link, quick_process

    quick_process.limit_blas_spinning()
    link.connect()
    if sys.argv[1:2] == ["run"]:  # its server can import while this process does
        head_start.begin_server(_has_running_server)
    elif sys.argv[1:2] == ["run-batch"] and not any(word.startswith("--url") for word in sys.argv):
        head_start.begin_engine()
    from dspark.app import cli
    from dspark.process.memory import garbage

    if head_start.is_waiting_child(sys.argv[1:]):
        sys.argv[2:] = head_start.receive_arguments(sys.argv[1])

    garbage.age_existing_objects()
    gc.enable()
    signal.signal(signal.SIGINT, handler)
    if sys.argv[1:2] == ["serve"] and "--single-answer" in sys.argv:
        quick_process.run_without_teardown(cli.main)
    else:
        cli.main()


if __name__ == "__main__":
    main()
