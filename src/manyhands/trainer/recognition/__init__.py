"""Recognises a stored run: is it the one that today's options, data and code would give?

No code is read. Three things identify a run:

1. Its `options`, without those that change no training.
2. Its `data` and their division among the workers, by content.
3. Its `rehearsal`: what a `miniature` of it does. Only runs with code of yours need one. For the code of manyhands,
   the revisions of behaviour say when results have changed (`manyhands._compat.revisions`).

`fingerprint` collects these for a run of today, and `verdict` compares them with what a stored run has.
"""
