"""Fill in the middle: `suffix` on /v1/completions, and llama.cpp's /infill."""
