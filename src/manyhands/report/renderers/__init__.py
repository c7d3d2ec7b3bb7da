"""Each view draws a document, and knows nothing of runs.

It may import the document and the charts' style, but no results, and it reads no run.
"""
