from manyhands.tasks.layers.shares import columns as columns  # SHIM
from manyhands.tasks.layers.shares import rows as rows  # SHIM
