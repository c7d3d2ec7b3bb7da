"""Compiles the C++ files in `src/manyhands/kernels/` when the package is built; see docs/architecture.md.

    python hatch_build.py          compile the kernels for this machine into the source tree
    python hatch_build.py wheels   build the wheels of a release for all platforms, in dist/

The compiler is the one that CXX names, or else one of this machine that works. If there is none, or with CXX=ziglang,
it is the package ziglang, which pip then fetches for the build. If compiling fails, or with CXX=none, pip installs the
package without kernels. The second command needs the packages hatchling and ziglang.
"""

import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

try:
    from hatchling.builders.hooks.plugin.interface import BuildHookInterface
except ModuleNotFoundError:  # it is not needed to compile for this machine
    BuildHookInterface = object

FOLDER = Path(__file__).parent / "src" / "manyhands" / "kernels"
FLAGS = (  # never -ffast-math: it may lose the NaN by which a run notices that it has diverged
    *("-std=c++17", "-O2", "-shared", "-fPIC", "-ffreestanding", "-fno-exceptions", "-fno-rtti"),
    "-ffp-contract=off",  # the code says where products and sums are fused, so that every compiler gives the same bits
)
INSTRUCTIONS = {
    "x86_64": {"avx2": ("-mavx2", "-mfma"), "avx512": ("-mavx512f", "-mavx512bw", "-mfma")},
    "aarch64": {"neon": ()},
}
"""by processor: the variants of the library, of which `native.py` loads one, and what they need from the compiler"""
PROCESSORS = {"amd64": "x86_64", "arm64": "aarch64"}
"""other names of the same"""
PLATFORMS = {
    "manylinux_2_17_x86_64": "x86_64-linux-gnu",
    "manylinux_2_17_aarch64": "aarch64-linux-gnu",
    "macosx_11_0_x86_64": "x86_64-macos.11.0",
    "macosx_11_0_arm64": "aarch64-macos.11.0",
    "win_amd64": "x86_64-windows-gnu",
    "win_arm64": "aarch64-windows-gnu",
}
"""the platforms of the wheels, and what Zig calls them. Without a version, it would build for a recent macOS only"""
TARGET = "MANYHANDS_PLATFORM"
"""the environment variable with the platform of the wheel, if it is not this machine's"""
RECEIPT = "kernels-receipt.txt"
"""says how the libraries beside it were compiled"""
FAILURE, UNTOLD = "kernels-failure.txt", "kernels-untold.txt"
"""stand in for the libraries. The first names the compiler that has failed; see `missing.py` for the second"""
ZIGLANG = "ziglang"
ZIGLANG_REQUIREMENT = "ziglang>=0.15.2,<0.18"
USUAL_COMPILERS = ("c++", "g++", "clang++")


def compile_kernels(compiler: list[str], processor: str, out: Path | None = None) -> None:
    """Compile a processor's variants, into ``out`` or next to their source; raises OSError or CalledProcessError.

    Libraries stay if the same compiler has made them from the same source, with the same flags.
    """
    out = out or FOLDER
    sources = sorted([*FOLDER.rglob("*.cpp"), *FOLDER.rglob("*.h")])
    version = hashlib.sha256(b"".join(source.read_bytes() for source in sources)).hexdigest()[:8]
    units = [str(source) for source in sources if source.suffix == ".cpp"]
    variants = {f"kernels-{name}-{version}.so": flags for name, flags in INSTRUCTIONS.get(processor, {}).items()}
    receipt = repr((compiler, _identity(compiler), FLAGS, variants)).encode()
    present = {file.name for file in out.glob("kernels-*")}
    if present == {*variants, RECEIPT} and (out / RECEIPT).read_bytes() == receipt:
        return
    _remove(out, "kernels-*")
    commands = [[*compiler, *FLAGS, *flags, *units, "-o", str(out / name)] for name, flags in variants.items()]
    running = [subprocess.Popen(command) for command in commands]
    failed = [each for each in running if each.wait()]
    _remove(out, "kernels.lib")  # compilers for Windows write it for linkers
    if failed:
        _remove(out, "kernels-*.so")
        raise subprocess.CalledProcessError(failed[0].returncode, failed[0].args)
    (out / RECEIPT).write_bytes(receipt)


def _identity(compiler: list[str]) -> bytes:
    """What GCC and Clang print about their version and their target."""
    try:
        return subprocess.run([*compiler, "-v"], capture_output=True, stdin=subprocess.DEVNULL).stderr
    except OSError:
        return b""


def _remove(folder: Path, pattern: str) -> None:
    for old in folder.glob(pattern):
        old.unlink()


def _processor() -> str:
    name = platform.machine().lower()
    if sys.platform == "win32":  # on ARM, Windows may emulate a Python for x86-64
        name = sysconfig.get_platform().removeprefix("win-")
    return PROCESSORS.get(name, name)


def own_compiler() -> list[str] | None:
    """The command of this machine's compiler, or None if it has no suitable one."""
    words = shlex.split(os.environ.get("CXX", ""), posix=sys.platform != "win32")  # keeps backslashes
    named = [word.strip('"') for word in words]
    if named == [ZIGLANG]:
        return None
    if named == ["none"]:  # no such program exists, so compiling fails, but pip need not fetch ziglang
        return named
    # Visual Studio's compiler lacks GCC's vector types. Some shells name it in CXX without being asked.
    if named and shutil.which(named[0]) and Path(named[0]).stem.lower() != "cl":
        return _with_system_flags(named)
    if sys.platform == "darwin" and not _succeeds(["/usr/bin/xcode-select", "--print-path"]):
        return None  # c++ exists, but would only open a window that offers Xcode
    installed = (_with_system_flags([name]) for name in USUAL_COMPILERS if shutil.which(name))
    return next(filter(_works, installed), None)


def _with_system_flags(compiler: list[str]) -> list[str]:
    if sys.platform == "win32":
        # GCC does not align the stack for AVX there, so the kernels would crash (its bug 54412).
        return [*compiler, "-Wa,-muse-unaligned-vector-move"]
    return compiler


def _works(compiler: list[str]) -> bool:
    """Whether it compiles the smallest kernel for this Python. An old or a 32-bit compiler does not."""
    *_, newest = INSTRUCTIONS[_processor()].values()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        library = str(Path(folder, "trial.so"))
        build = [*compiler, *FLAGS, *newest, str(FOLDER / "cpp" / "nesterov.cpp"), "-o", library]
        load = [sys.executable, "-c", "import ctypes, sys; ctypes.CDLL(sys.argv[1]).manyhands_nesterov", library]
        return _succeeds(build) and _succeeds(load)


def _succeeds(command: list[str]) -> bool:
    try:
        return subprocess.run(command, capture_output=True, stdin=subprocess.DEVNULL).returncode == 0
    except OSError:
        return False


def _zig_target_here() -> str | None:
    """What Zig calls this machine; None if there are no kernels for it."""
    system = {"darwin": "macos", "win32": "windows"}.get(sys.platform, sys.platform)
    return next((target for target in PLATFORMS.values() if target.startswith(f"{_processor()}-{system}")), None)


def zig_compiler(target: str) -> list[str]:
    """The command of the package ziglang, for one of the values of `PLATFORMS`."""
    command = [sys.executable, "-m", ZIGLANG, "cc", "-x", "c++", "-s", "-target", target]
    if target == "x86_64-windows-gnu":
        return [*command, "-nostdlib", "-DWITHOUT_WINDOWS_RUNTIME"]  # see windows.cpp
    return command if "windows" in target else [*command, "-nostdlib"]


def build_requirements() -> list[str]:
    """What pip must fetch to compile the kernels for this machine."""
    return [ZIGLANG_REQUIREMENT] if _zig_target_here() and not own_compiler() else []


def for_this_machine(out: Path | None = None) -> None:
    """Compile the kernels if they suit this processor; raises OSError or CalledProcessError, and leaves a `FAILURE`."""
    if _processor() not in INSTRUCTIONS:
        return
    compiler = own_compiler()
    name = Path(compiler[0]).name if compiler else ZIGLANG
    try:
        compile_kernels(compiler or zig_compiler(_zig_target_here() or "native"), _processor(), out)
    except (OSError, subprocess.CalledProcessError):
        ((out or FOLDER) / FAILURE).write_text(name, encoding="utf-8")
        ((out or FOLDER) / UNTOLD).write_bytes(b"")
        raise


def platform_tag(name: str) -> str:
    """The tag of a wheel for Python's name of a platform. From macOS 11 on, installers accept only minor version 0."""
    if (macos := re.fullmatch(r"macosx-(\d+)(?:\.\d+)*-(\w+)", name)) and int(macos[1]) >= 11:
        return f"macosx_{macos[1]}_0_{macos[2]}"
    return re.sub("[-.]", "_", name)


class KernelsHook(BuildHookInterface):
    """Puts the compiled kernels into a wheel. Editable installs find them in the source tree."""

    def dependencies(self) -> list[str]:
        return [ZIGLANG_REQUIREMENT] if os.environ.get(TARGET) else build_requirements()

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if os.access(FOLDER, os.W_OK):
            self._compile(FOLDER, build_data)
            return
        # The source is read-only, as on Kaggle. The folder goes when the hook does.
        self._scratch = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self._compile(out := Path(self._scratch.name), build_data)
        package = FOLDER.relative_to(FOLDER.parents[1])
        for file in (*out.glob("kernels-*.so"), *out.glob(FAILURE), *out.glob(UNTOLD)):
            build_data["force_include"][str(file)] = (package / file.name).as_posix()

    def _compile(self, out: Path, build_data: dict[str, Any]) -> None:
        target = os.environ.get(TARGET)
        if target:
            compile_kernels(zig_compiler(PLATFORMS[target]), PLATFORMS[target].partition("-")[0], out)
        else:
            try:
                for_this_machine(out)
            except (OSError, subprocess.CalledProcessError) as error:
                self.app.display_warning(f"The kernels cannot be compiled, so PyTorch computes all gradients: {error}")
                return
            target = platform_tag(sysconfig.get_platform())
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-{target}"


def build_wheels() -> None:
    """Build the wheel of each platform on this machine."""
    from hatchling.builders.wheel import WheelBuilder

    for target in PLATFORMS:
        os.environ[TARGET] = target
        print(*WheelBuilder(str(Path(__file__).parent)).build(versions=["standard"]))


if __name__ == "__main__":
    build_wheels() if sys.argv[1:] == ["wheels"] else for_this_machine()
