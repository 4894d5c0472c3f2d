"""The commands that prove and measure. `dspark.app.cli` knows this package only by name."""
