"""The kinds of drafters that run in a worker: `kind` says what each must offer, and `register` lists them."""
