"""The endpoint of a run: `dspark`, whose adaptive depth does not depend on the machine's load (`steady_depth`)."""

from dspark.app.cli import main
from dspark.lab.steady_depth import steady_depth

if __name__ == "__main__":
    with steady_depth():
        main()
