"""Compiles JSON schemas into the rules of a Lark grammar for llguidance.

llguidance's own compiler fixes the order of properties, allows endless numbers and unlisted keys, and refuses a whole
schema for one unsupported keyword. So objects, arrays, unions and numbers are compiled here. Strings, and numbers with
`multipleOf`, are left to llguidance.

- `rules` is the entry point.
- `parts` reads the keywords, `references` resolves references, and `shapes` builds a graph of the allowed values.
- `writer` turns that graph into rules for JSON. `notations`, `elements` and `python_values` write other syntaxes.
- Every text of the grammar satisfies the schema, or else the grammar's `gaps` hold the schema's `standard_form`,
  against which a finished text is validated.

Nothing here bounds the work on a client's schema, so it is first compiled in the child process of `grammar_trial`.
"""
