"""Derives a model's format of tool calls and reasoning from its chat template.

A template writes earlier answers as the model writes new ones. So sample answers are rendered whose thought, content,
names, keys and values are known words, and whatever stands between those words is the markup:

1. `samples` renders the answers, and finds the shape in which the template wants them.
2. `layout` finds the markers of reasoning and content.
3. `calls` finds the text around a call's name and arguments, and `notation` the way in which those are written.
4. `verification` renders other, awkward answers. They must come back whole from the server's parser and pass its
   grammar, or the result is dropped, since a wrong format is worse than the fallback.

`derive` runs these steps and caches the result, which is the plain data of `description`.
"""
