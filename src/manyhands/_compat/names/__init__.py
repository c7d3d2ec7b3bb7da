"""The names of earlier releases. Each still works, most with a DeprecationWarning that names the new one.

The rest of the package knows nothing of them. An import hook serves the old paths of modules, and adds the old names to
a module when it is imported. So nothing here may import another part of the package, or torch, before it is called.

The tables are in `paths`, `modules`, `node`, `strategies`, `values`, `results`, `commands` and `compare`. Their tools
are in `imports`, `members`, `warning` and `words`. Only a user's own node imports `node_fields` and `node_overrides`.
"""

from manyhands._compat.names import commands, modules, node, results, strategies, values  # noqa: F401  (the tables)
from manyhands._compat.names.imports import install, submodule, uninstall

__all__ = ["install", "submodule", "uninstall"]
