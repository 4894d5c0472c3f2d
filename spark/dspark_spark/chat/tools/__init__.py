"""Tool calling: renders tools into the prompt, constrains calls to their schemas, and parses them from the output."""
