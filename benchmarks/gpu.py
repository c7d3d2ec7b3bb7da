"""Prove manyhands on a machine with one or more GPUs, and measure its speed there.

    python benchmarks/gpu.py [--out results.json]

This takes at most ten minutes. Each check has a time limit, and a check that fails or hangs does not stop the others.
Results appear as they come. They also go to a JSON file and, as tables for docs/evidence/speed.md, to a Markdown file
beside it. ``--device cpu`` runs the same checks on the processor. ``gpu.ipynb`` runs this on a free hosted GPU.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any

import gpu_checks
import gpu_codes
import gpu_launch
import gpu_machines
import gpu_norms
import gpu_speed
from gpu_checks import Check
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.device import read_device

START = 45.0
"""seconds for a new process to import torch and to find the GPU"""
FALLBACK = re.compile("manyhands: warning: (.*(?:, which is slower|train different models): .*)")
"""the line of a run in which a tuned path has stepped aside; its results are still right"""
Result = dict[str, Any]


def checks() -> dict[str, Check]:
    """By name, the most important ones first."""
    first = {"machine": Check(gpu_checks.machine)} | gpu_norms.checks() | gpu_codes.checks() | gpu_launch.checks()
    return first | gpu_checks.essentials() | gpu_machines.checks() | gpu_speed.measurements() | gpu_checks.variants()


def main() -> int:
    options = read_options()
    if options.carry_out:
        return work(options.carry_out, options.device)
    try:
        read_device(options.device)
    except UserError as error:
        print(f"{error}. With --device cpu, the same checks run on the processor.")
        return 1
    names = [name for name in checks() if name == "machine" or options.only in name]
    results: list[Result] = []
    for result in run(names, options.device, time.monotonic() + 60 * options.minutes):
        results.append(result)
        print(f"{result['word']:<8} {result['name']} ({result['seconds']:.0f} s): {short(result)}", flush=True)
        for warning in result.get("warnings", ()):
            print(f"{'':<8} warning: {warning}", flush=True)
        options.out.write_text(json.dumps({"device": options.device, "results": results}, indent=1) + "\n")
        options.out.with_suffix(".md").write_text(markdown(results, options.device))
    print(f"\n{markdown(results, options.device)}")
    print(f"All results are in {options.out} and {options.out.with_suffix('.md')}.")
    return int(any(result["word"] in ("fails", "hangs") for result in results))


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", default="cuda", help="cuda, cuda:1, …, mps or cpu (default: cuda)")
    parser.add_argument("--out", type=Path, default=Path("gpu.json"), help="file of the results (default: gpu.json)")
    parser.add_argument("--minutes", type=float, default=9.5, help="when to stop, and skip the rest (default: 9.5)")
    parser.add_argument("--only", default="", metavar="WORD", help="only the checks with this in their names")
    parser.add_argument("--carry-out", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


# ---- the process that checks


def work(folder: Path, device: str) -> int:
    """Carry out the checks that the folder names, one after another, and write a line for each."""
    known = checks()
    with gpu_checks.POOLS, (folder / "answers").open("a", buffering=1) as answers:
        for name in json.loads((folder / "names").read_text()):
            try:
                result = gpu_checks.carry_out(known[name], device)
            except Exception as error:
                result = {
                    "word": "fails",
                    "text": f"{type(error).__name__}: {error}",
                    "traceback": traceback.format_exc(),
                }
                result["over"] = "CUDA" in str(error)  # after some errors, a process cannot use its GPU any more
            answers.write(json.dumps({"name": name, **result}) + "\n")
            if result.get("over"):
                os._exit(1)
    return 0


# ---- the process that watches


def run(names: Sequence[str], device: str, end: float) -> Iterator[Result]:
    """The result of each check. A new process goes on after one that hangs or dies."""
    known = checks()
    left = list(names)
    while left and time.monotonic() < end:
        with tempfile.TemporaryDirectory(prefix="manyhands-gpu-", ignore_cleanup_errors=True) as folder:
            worker = Worker(Path(folder), left, device)
            extra = START
            try:
                while left and not worker.ended:
                    result = worker.result(left[0], known[left[0]].limit + extra, end)
                    del left[0]
                    extra = 0.0
                    yield result
            finally:
                worker.end()
    for name in left:
        yield {"name": name, "word": "skipped", "text": "no time was left", "seconds": 0.0}


class Worker:
    """A process of its own group that carries out checks."""

    def __init__(self, folder: Path, names: Sequence[str], device: str) -> None:
        (folder / "names").write_text(json.dumps(names))
        (folder / "answers").touch()
        command = [sys.executable, __file__, "--device", device, "--carry-out", str(folder)]
        self._output = folder / "output"
        paths = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        self._process = subprocess.Popen(
            command,
            cwd=folder,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(str(Path(path).resolve()) for path in paths)},
            stdout=self._output.open("w"),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self._answers = (folder / "answers").open()
        self._line = ""
        self._seen = 0
        """bytes of the output that belong to earlier checks"""
        self.ended = False

    def result(self, name: str, limit: float, end: float) -> Result:
        """Wait for the result of a check; end the process if that takes too long."""
        start = time.monotonic()
        answer: Result | None = None
        while answer is None:
            alive, now = self._process.poll() is None, time.monotonic()
            if line := self._read():
                answer = json.loads(line)
                self.ended = answer.pop("over", False)
            elif not alive:
                self.ended = True
                answer = {"word": "fails", "text": f"the process ended with status {self._process.returncode}"}
            elif now > end:
                self.ended = True
                answer = {"word": "skipped", "text": f"no time was left after {now - start:.0f} s"}
            elif now - start > limit:
                self.ended = True
                answer = {"word": "hangs", "text": f"no result within {limit:.0f} s"}
            else:
                time.sleep(0.01)
        written = self._output.read_bytes()
        output, self._seen = written[self._seen :].decode(errors="replace"), len(written)
        if answer["word"] in ("fails", "hangs"):
            answer["output"] = output[-4000:]
        if fallbacks := sorted(set(FALLBACK.findall(output))):
            answer["warnings"] = answer.get("warnings", []) + fallbacks
        return {"name": name, **answer, "seconds": round(time.monotonic() - start, 2)}

    def _read(self) -> str:
        """The next line, if it is complete."""
        self._line += self._answers.readline()
        if not self._line.endswith("\n"):
            return ""
        line, self._line = self._line, ""
        return line

    def end(self) -> None:
        """End the process with all that it has started."""
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._answers.close()


# ---- tables


def markdown(results: Sequence[Result], device: str) -> str:
    """The results as tables."""
    facts: dict[str, Any] = next((result.get("figures", {}) for result in results if result["name"] == "machine"), {})
    names = {"accelerator": "", "driver": "driver ", "cpu": "", "cores": "cores: ", "torch": "torch ", "cuda": "CUDA "}
    names |= {"nccl": "NCCL ", "gpus": "GPUs: ", "manyhands": "manyhands "}
    said = [f"{word}{facts[name]}" for name, word in names.items() if facts.get(name)]
    lines = [f"`python benchmarks/gpu.py --device {device}`: {', '.join(said)}.", ""]
    if measured := [result["figures"] for result in results if "rates" in result.get("figures", {})]:
        devices = list(dict.fromkeys(device for figures in measured for device in figures["rates"]))
        lines += ["Medians (minimum to maximum, n).", "", f"| | unit | {' | '.join(devices)} | `auto` takes |"]
        lines += ["|---" * (3 + len(devices)) + "|"]
        for figures in measured:
            cells = [spread(figures["rates"].get(device)) for device in devices]
            auto = figures["auto"] + ("" if figures["right"] else ", which is slower")
            lines.append(f"| {figures['what']} | {figures['unit']} | {' | '.join(cells)} | {auto} |")
        lines.append("")
    lines += [*verdicts(results), ""]
    if any(result["name"].startswith("launch") for result in results):
        lines += ["The hosts of `launch` share this machine, so their times show costs, but no savings.", ""]
    for result in results:
        if result["word"] in ("fails", "hangs"):
            lines.append(f"- {result['name']} {result['word']}: {short(result)}")
    warned: dict[str, list[str]] = {}
    for result in results:
        for warning in result.get("warnings", ()):
            warned.setdefault(warning, []).append(result["name"])
    for warning, (first, *others) in warned.items():
        lines.append(f"- {first} warns{f' (and {len(others)} more)' if others else ''}: {warning}")
    return "\n".join(lines).rstrip() + "\n"


def verdicts(results: Sequence[Result]) -> Iterator[str]:
    """Yield a table with a row for each run of ``launch``, for each other kind of check, and for all skipped ones."""
    groups: dict[str, list[Result]] = {}
    for result in results:
        name = result["name"] if result["name"].startswith("launch") else result["name"].partition(":")[0]
        if result["word"] != "skipped":
            groups.setdefault(name, []).append(result)
    yield "| checks | right | wrong | seconds | found |"
    yield "|---|---|---|---|---|"
    for name, group in groups.items():
        right, seconds = sum(result["word"] == "passes" for result in group), sum(result["seconds"] for result in group)
        found = short(group[0]) if right and name.startswith("launch") else ""
        yield f"| {name} | {right or ''} | {len(group) - right or ''} | {seconds:.0f} | {found} |"
    if skipped := sum(result["word"] == "skipped" for result in results):
        yield f"| {skipped} skipped | | | | for lack of time, GPUs or packages |"


def short(result: Result) -> str:
    """The last line of what was found; of a traceback, that is the error."""
    return (result["text"].strip().splitlines() or [""])[-1][:300]


def spread(values: Sequence[float] | None) -> str:
    return f"{median(values):.3g} ({min(values):.3g} to {max(values):.3g}, {len(values)})" if values else ""


if __name__ == "__main__":
    sys.exit(main())
