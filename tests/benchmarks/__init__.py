"""The scripts behind published figures that `dspark bench` does not measure. Each has a smoke test here."""
