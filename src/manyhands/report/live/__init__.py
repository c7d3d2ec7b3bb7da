"""The live page: a local server that shows runs while they are training, and can start and stop them.

It may import all of `report`.
"""
