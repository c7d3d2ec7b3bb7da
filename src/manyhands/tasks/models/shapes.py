from manyhands.tasks.shapes import blocks_of as blocks_of  # SHIM
from manyhands.tasks.shapes import copy_of as copy_of  # SHIM
from manyhands.tasks.shapes import emptied as emptied  # SHIM
from manyhands.tasks.shapes import hooks_on as hooks_on  # SHIM
from manyhands.tasks.shapes import moved as moved  # SHIM
from manyhands.tasks.shapes import on_meta as on_meta  # SHIM
from manyhands.tasks.shapes import with_hooks as with_hooks  # SHIM
from manyhands.tasks.shapes import without_weights as without_weights  # SHIM
