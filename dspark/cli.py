"""`python -m dspark.cli`, through which child processes start. The command `dspark` enters at `dspark.app.cli`."""

from dspark.app.cli import app, main

__all__ = ["app", "main"]

if __name__ == "__main__":
    main()
