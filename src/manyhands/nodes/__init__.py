"""What a strategy can use: the node, its messages and collectives, and its accounts of time and bytes.

It may import `learner` and the layers below that.
"""
