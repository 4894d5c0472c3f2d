"""Drafters that llama.cpp computes from their GGUFs: MTP heads, Gemma 4's assistant, DSpark, DFlash and EAGLE-3."""
