"""What happens to updates on their way between workers and servers: compression, aggregation and privacy.

It may import `optim` and `utils`.
"""

from manyhands.updates import blocks, powersgd, quantisation  # noqa: F401  (registers compressions)
from manyhands.updates.codes import eden  # noqa: F401  (registers compressions)
