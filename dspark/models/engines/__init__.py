"""The engines (backends) that run a model. `engine.py` has their interface, and `register.py` chooses among them."""
