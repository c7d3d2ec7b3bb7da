"""Python imports this in each process of a launched script, because this folder is on its ``PYTHONPATH``."""

import importlib.util
import os
import sys

_own_module = sys.modules.pop(__name__)
sys.path[:] = [folder for folder in sys.path if folder != os.path.dirname(__file__)]
try:
    if importlib.util.find_spec(__name__):  # that of the user or the system, which this one hides
        importlib.import_module(__name__)
finally:
    sys.modules.setdefault(__name__, _own_module)
    if os.environ.get("MANYHANDS_PREFIX") == sys.prefix:  # the script may start programs of other environments
        importlib.import_module("manyhands.scripts.ranks.script_process").prepare()
