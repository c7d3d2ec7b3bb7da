"""The environment variables that travel from the user's shell to the other hosts."""

import os
import re
from collections.abc import Mapping

from manyhands.utils.errors import UserError
from manyhands.utils.machine import network
from manyhands.utils.machine.plain import PLAIN, wants_plain

PREFIXES = ("NCCL_", "TORCH_", "HF_")
SECRET_NAME = re.compile("TOKEN(?!IZ)|SECRET|PASSW|CREDENTIAL|(_|API)KEY(_|$)")
SECRET_VALUE = re.compile(r"://[^/]*@|^hf_\w{30}")
"""an address with a user and a password, or a token of Hugging Face"""


def named_variables(names: str) -> dict[str, str]:
    """Return those of ``--env``, which each host gets as they are."""
    variables = {PLAIN: "1"} if wants_plain() else {}
    for name in filter(None, map(str.strip, names.split(","))):
        if name not in os.environ:
            raise UserError(f"--env takes names of variables, and your shell has no '{name}': export it first")
        variables[name] = os.environ[name]
    return variables


def library_variables() -> dict[str, str]:
    """Return the settings of NCCL, PyTorch and Hugging Face, without secrets."""
    return {
        name: value
        for name, value in os.environ.items()
        if name.startswith(PREFIXES) and not SECRET_NAME.search(name) and not SECRET_VALUE.search(value)
    }


def fitting_this_host(variables: Mapping[str, str]) -> dict[str, str]:
    """Leave out those that name a place or a network interface that only the user's machine has."""
    return {name: value for name, value in variables.items() if _fits(name, value)}


def _fits(name: str, value: str) -> bool:
    if name == "NCCL_SOCKET_IFNAME" and not value.startswith("^"):
        prefixes = tuple(value.removeprefix("=").split(","))
        return any(interface.startswith(prefixes) for interface in network.interface_names())
    if os.path.isabs(value) and not os.path.exists(value):
        folder = os.path.dirname(value)
        while not os.path.exists(folder):
            folder = os.path.dirname(folder)
        return os.access(folder, os.W_OK)
    return True
