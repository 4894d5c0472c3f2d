"""`dspark soak`: keeps a running server under load, and checks for memory leaks and a falling acceptance rate."""
