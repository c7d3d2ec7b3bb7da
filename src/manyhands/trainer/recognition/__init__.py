"""Recognises a stored run: is it the one that today's options, data and code would give?

Four things identify a run:

1. Its `options`, without those that change no training.
2. Its `data` and their division among the workers, by content.
3. The `digest` of your code, and of all that it holds. A `snapshot` takes it before the code runs. For the code of
   manyhands, `manyhands.runs.corrections` says when results have changed.
4. The `files` that your code and your Datasets read.

`fingerprint` collects the first three for a run of today, and `verdict` compares all four with what a stored run has.

It may import what `trainer` may.
"""
