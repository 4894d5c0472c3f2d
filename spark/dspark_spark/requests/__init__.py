"""What a request may say, how its fields become tokens and sampling parameters, and how it is refused."""
