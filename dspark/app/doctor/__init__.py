"""`dspark doctor`: the checks of a machine, of its GPU and of a model."""
