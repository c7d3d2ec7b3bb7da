"""Names the rank that hangs.

Each rank writes its `state` to its agent's folder, from a thread of its `reporter`. The `watch` of each host passes
the states to the job's store. At the store's host, a `judge` decides when to speak, and `notice` finds the words.

Of `scripts`, it may import only `job`.
"""
