"""What happens to updates on their way between workers and servers: compression, aggregation and privacy."""

from manyhands.updates import blocks, eden, powersgd, quantisation  # noqa: F401  (registers compressions)
