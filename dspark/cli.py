"""The entry point of the `dspark` command, and of `python -m dspark.cli`, through which child processes start."""

import signal


def main() -> None:
    """Import the command line and run it."""
    # During the imports there is nothing to clean up, so Ctrl-C may end the process at once, without a traceback.
    handler = signal.getsignal(signal.SIGINT)
    if handler is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    from dspark.app import cli

    signal.signal(signal.SIGINT, handler)
    cli.main()


if __name__ == "__main__":
    main()
