"""`dspark soak`: keeps a running deployment under load, and judges its memory and acceptance."""
