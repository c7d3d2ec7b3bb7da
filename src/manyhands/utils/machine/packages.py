"""The installed distribution, and packages that only some users need."""

import sys
from importlib import import_module
from pathlib import Path
from typing import Any

from manyhands.utils.errors import UserError

DISTRIBUTION = "manyhands-lab"


def installing_again(compiler: str | None = None) -> str:
    """The command for this system's shell that installs the project's folder again, perhaps with this compiler."""
    is_editable = (Path(__file__).parents[3].parent / "pyproject.toml").exists()
    command = "pip install --no-deps -e ." if is_editable else "pip install --no-deps ."
    if compiler is None:
        return command
    return f'$env:CXX = "{compiler}"; {command}' if sys.platform == "win32" else f"CXX={compiler} {command}"


def compiler_advice() -> tuple[str, str]:
    """A C++ compiler for this system that can compile the kernels, and a clause that says how to get it."""
    if sys.platform == "win32":
        return "g++", "install GCC with winget install BrechtSanders.WinLibs.POSIX.UCRT, open a new PowerShell"
    if sys.platform == "darwin":
        return "clang++", "install Apple's compiler with xcode-select --install"
    return "g++", "install g++ with your system's package manager"


def optional(module: str, needs: str, *, install: str) -> Any:
    """Import a module. If that fails, raise UserError: who ``needs`` it, and what pip must ``install``."""
    try:
        return import_module(module)
    except ImportError as error:
        if error.name == module and isinstance(error, ModuleNotFoundError):
            raise UserError(f"{needs}: pip install {install}") from None
        reason = " ".join(str(error).split())[:200]
        raise UserError(f"{needs}, which is installed but cannot be imported: {reason}") from None
