"""How much the engine drafts: depths, early stops, rests, and groups of requests that take turns."""
