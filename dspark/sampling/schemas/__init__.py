"""JSON schemas as rules of a Lark grammar.

llguidance's own translation fixes the order of properties, lets numbers and unlisted keys go on for ever, and takes a
schema whole or not at all. So objects, arrays, unions and numbers are translated here, and it keeps the strings.

`parts` reads keywords and references, `shapes` finds what values they leave, `writer` and `notations` write those
down, and `rules` is the way in. Every text of the grammar fits the schema, but for the keywords that are reported as
not enforced. The work on a client's schema has no bound of its own: it is done first in the child of `grammar_trial`.
"""
