from manyhands.tasks.schema import SCHEMA as SCHEMA  # SHIM
from manyhands.tasks.schema import Column as Column  # SHIM
from manyhands.tasks.schema import Schema as Schema  # SHIM
