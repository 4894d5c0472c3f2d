"""Derives a model's format of tool calls and reasoning from its chat template.

A template renders earlier answers in the format in which the model writes new ones. So this package renders sample
answers whose reasoning, content, names, keys and values are known words. The text between those words is the markup:

1. `samples` renders the answers, and finds the message shape that the template expects.
2. `layout` finds the markers of reasoning and content.
3. `calls` finds the text around a call's name and arguments, and `notation` the syntax of the arguments.
4. `verification` renders other answers with difficult text. The server's parser must recover them exactly, and its
   grammar must accept them. Otherwise the result is dropped, since a wrong format is worse than the fallback.

`derive` runs these steps and caches the result, whose data classes are in `description`.
"""
