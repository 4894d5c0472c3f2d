"""Compiles JSON schemas into the rules of a Lark grammar for llguidance.

llguidance's own compiler fixes the order of properties, lets numbers and unlisted keys go on for ever, and takes a
schema whole or not at all. So objects, arrays, unions and numbers are compiled here, and strings are left to it.

`rules` is the entry point. `parts` reads keywords, `references` resolves references, `shapes` builds a graph of the
allowed values, and `writer`, `notations` and `python_values` turn that graph into rules. `xml_wrapping` finds the
schemas that XML cannot hold parameter by parameter. Every text of the grammar satisfies the schema, or else the
grammar's `gaps` hold the schema's `standard_form`, against which a finished text is validated. Nothing here bounds the
work on a client's schema, so it is first compiled in the child process of `grammar_trial`.
"""
