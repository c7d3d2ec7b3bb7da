"""A night in a computer room: ``launch --ssh`` trains an unchanged DDP script while faults hit its machines.

    python benchmarks/overnight.py --seed 0
    python benchmarks/overnight.py --seed 1 --strategy auto --rate 20mbit --width 512 --ballast 2000000

It needs Linux, root, iproute2 and OpenSSH's server. The faults are drawn from the seed. Each comes when the training
has recovered from the one before, except for those during the update of the mirrors. A machine returns after the next
fault has been survived, so that both spares are needed.

The job must end by itself, with the result of a run without faults, and leave no process behind. The time lost for a
fault lasts until the training has passed the step that it had reached before.
"""

import argparse
import random
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import psutil

from overnight_room import Machine, Room

FAULTS = ("power", "cable", "sleep", "reboot", "killed rank")
TRAINING, SAVING, COPYING = "training", "a save", "the mirror's update"
STEPS_PER_FAULT = 30


class Fault(NamedTuple):
    kind: str
    moment: str


class Outcome(NamedTuple):
    fault: Fault
    machine: str
    began: float
    step: int
    """that the training had reached"""


def draw_faults(generator: random.Random, count: int) -> list[Fault]:
    """Each kind and each moment occurs, if there are enough."""
    kinds = [FAULTS[number % len(FAULTS)] for number in range(count)]
    moments = [(TRAINING, SAVING, COPYING, TRAINING)[number % 4] for number in range(count)]
    while True:
        faults = list(map(Fault, generator.sample(kinds, count), generator.sample(moments, count)))
        if all(map(can_follow, faults, [None, *faults])):
            return faults


def can_follow(fault: Fault, before: Fault | None) -> bool:
    """No rank runs during an update of the mirrors, and there is one only after a machine was replaced."""
    if fault.moment != COPYING:
        return True
    return before is not None and before.moment != COPYING and "killed rank" not in (before.kind, fault.kind)


class Job:
    """The user's command, and its lines with their times."""

    def __init__(self, words: list[str], *, is_shown: bool) -> None:
        self.process = psutil.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        self.lines: list[tuple[float, str]] = []
        self._reader = threading.Thread(target=self._read, args=(is_shown,), daemon=True)
        self._reader.start()

    def _read(self, is_shown: bool) -> None:
        for line in self.process.stdout:
            self.lines.append((time.monotonic(), line.rstrip()))
            if is_shown and not re.search(r"\] (step \d+|saving|saved)$", line):
                print(time.strftime("%X"), line, end="", file=sys.stderr, flush=True)

    def matches(self, pattern: str, since: float = 0.0) -> list[tuple[float, re.Match[str]]]:
        return [(at, match) for at, line in self.lines.copy() if at > since and (match := re.search(pattern, line))]

    def wait_for(self, condition: Callable[[], object]) -> None:
        while not condition():
            if not self._reader.is_alive():
                sys.exit("the job has ended early:\n" + "\n".join(line for _, line in self.lines[-30:]))
            time.sleep(0.05)

    def wait_for_next(self, pattern: str) -> re.Match[str]:
        since = time.monotonic()
        self.wait_for(lambda: self.lines and self.lines[-1][0] > since and self.matches(pattern, since))
        return self.matches(pattern, since)[0][1]

    def finish(self) -> float:
        """Return the final loss."""
        self._reader.join()
        if self.process.wait():
            sys.exit("the job has failed:\n" + "\n".join(line for _, line in self.lines[-30:]))
        return float(self.matches(r"final loss (\S+)")[-1][1][1])


class Night:
    """Lets the faults hit a job."""

    def __init__(self, room: Room, job: Job, generator: random.Random) -> None:
        self._room, self._job, self._generator = room, job, generator
        self._repairs: list[Callable[[], None]] = []
        self.outcomes: list[Outcome] = []

    def strike(self, fault: Fault) -> None:
        if fault.moment == COPYING:
            machine = self._wait_for_receiver()
        else:
            self._wait_for_recovery()
            self.repair(keeping=1)
            self._job.wait_for_next(
                "saving" if fault.moment == SAVING else rf"step \d*{self._generator.randrange(10)}$"
            )
            machines = self._busy_machines()
            is_fatal_for_first = fault.kind != "killed rank"
            machine = self._generator.choice(machines[1:] if is_fatal_for_first else machines)
            if fault == ("killed rank", SAVING):
                machine = machines[0]
        step = max(int(match[1]) for _, match in self._job.matches(r"\] step (\d+)"))
        self.outcomes.append(Outcome(fault, machine.name, time.monotonic(), step))
        print(f"{time.strftime('%X')} {fault.kind} on {machine.name}, during {fault.moment}", file=sys.stderr)
        self._harm(machine, fault.kind)
        if fault.moment == COPYING:
            self.repair(keeping=2)

    def _harm(self, machine: Machine, kind: str) -> None:
        if kind == "power":
            machine.cut_power()
            self._repairs.append(machine.switch_on)
        elif kind == "cable":
            machine.set_cable("down")
            self._repairs.append(lambda: machine.set_cable("up"))
        elif kind == "sleep":
            machine.sleep()
            self._repairs.append(machine.wake)
        elif kind == "reboot":
            machine.shut_down()
            machine.switch_on()
        else:
            self._ranks_on(machine)[0].kill()

    def repair(self, keeping: int = 0) -> None:
        while len(self._repairs) > keeping:
            self._repairs.pop(0)()

    def _wait_for_recovery(self) -> None:
        self._job.wait_for(lambda: self._job.matches(r"\] saved$"))  # without a checkpoint, launch does not restart
        if self.outcomes:
            self._job.wait_for(lambda: self.recovery_from(self.outcomes[-1]))

    def recovery_from(self, outcome: Outcome) -> float | None:
        """Return the time at which a later attempt has passed the step of this fault."""
        if not (restarts := self._job.matches(r"attempt \d+ runs on", outcome.began)):
            return None
        steps = self._job.matches(r"\] step (\d+)", restarts[0][0])
        return next((at for at, match in steps if int(match[1]) > outcome.step), None)

    def _busy_machines(self) -> list[Machine]:
        """Return those of the latest attempt, the user's first."""
        names = self._job.matches(r"attempt \d+ runs on ([^;]+)")[-1][1][1].split(", ")
        return [machine for machine in self._room.machines if machine.name in names]

    def _wait_for_receiver(self) -> Machine:
        """Return a machine that is in the middle of a file, in the attempt after the latest fault."""

        def receivers() -> list[Machine]:
            parts = "manyhands-jobs/*/.manyhands-mirror/update-*/*"
            return [machine for machine in self._busy_machines() if any(machine.home.glob(parts))]

        since = self.outcomes[-1].began
        self._job.wait_for(lambda: self._job.matches("sending|the ranks use", since))
        while not (machines := receivers()):
            if self._job.matches("the ranks use", since):
                print("the update was over before the fault could hit it", file=sys.stderr)
                return self._generator.choice(self._busy_machines()[1:])
            time.sleep(0.01)
        return self._generator.choice(machines)

    def _ranks_on(self, machine: Machine) -> list[psutil.Process]:
        is_first = machine is self._room.machines[0]
        processes = self._job.process.children(recursive=True) if is_first else machine.processes()
        return [process for process in processes if "-u" in process.cmdline()]


def start_job(room: Room, name: str, options: argparse.Namespace, pause: float) -> Job:
    folder = room.machines[0].home / name
    folder.mkdir()
    shutil.copy(Path(__file__).with_name("overnight_script.py"), folder / "train.py")
    names = ",".join(machine.name for machine in room.machines)
    launch = ["--ssh", names, "--hosts", options.hosts, "--copy", "--timeout", options.timeout]
    if options.strategy:
        launch += ["--strategy", options.strategy]
    script = ["--steps", STEPS_PER_FAULT * (options.faults + 2), "--width", options.width, "--ballast", options.ballast]
    words = [sys.executable, "-m", "manyhands", "launch", *launch, "train.py", *script, "--pause", pause]
    return Job(room.command(folder, list(map(str, words))), is_shown=options.verbose)


def largest_difference(first: Path, second: Path) -> float:
    import torch

    weights = [torch.load(folder / "model.pt") for folder in (first, second)]
    return max((weights[0][name] - weights[1][name]).abs().max().item() for name in weights[0])


def print_faults(night: Night, job: Job) -> None:
    print("| fault | during | machine | seconds until the attempt has ended | seconds lost |\n|---|---|---|---|---|")
    for outcome in night.outcomes:
        ended = job.matches("has ended|goes on without", outcome.began)[0][0] - outcome.began
        lost = (night.recovery_from(outcome) or 0.0) - outcome.began
        print(f"| {outcome.fault.kind} | {outcome.fault.moment} | {outcome.machine} | {ended:.0f} | {lost:.0f} |")


def processes_left(room: Room, seconds: float) -> list[psutil.Process]:
    """A machine that was cut off needs a moment to learn that its connection is gone."""
    deadline = time.monotonic() + seconds
    while (left := [one for machine in room.machines for one in machine.processes()]) and time.monotonic() < deadline:
        time.sleep(0.5)
    return left


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--faults", type=int, default=10)
    parser.add_argument("--hosts", type=int, default=6)
    parser.add_argument("--spares", type=int, default=2)
    parser.add_argument("--timeout", type=int, default=20, help="of launch")
    parser.add_argument("--strategy", default="", help="of launch")
    parser.add_argument("--rate", default="1gbit", help="of each machine's link")
    parser.add_argument("--width", type=int, default=64, help="of the model's layers")
    parser.add_argument("--ballast", type=int, default=30_000_000, help="bytes that the checkpoint has in addition")
    parser.add_argument("--verbose", action="store_true", help="show the output of launch")
    return parser.parse_args()


def main() -> None:
    options = read_options()
    generator = random.Random(options.seed)
    with tempfile.TemporaryDirectory(prefix="overnight-") as folder, Room(Path(folder), options.rate) as room:
        room.build(options.hosts + options.spares)
        job = start_job(room, "night", options, pause=0.1)
        night = Night(room, job, generator)
        for fault in draw_faults(generator, options.faults):
            night.strike(fault)
        night.repair(keeping=options.spares)
        loss = job.finish()
        night.repair()
        left = processes_left(room, 120)
        print_faults(night, job)
        print(f"\nprocesses left: {len(left)}", flush=True)
        calm_loss = start_job(room, "calm", options, pause=0.1 if options.strategy else 0.0).finish()
        home = room.machines[0].home
        difference = largest_difference(home / "night", home / "calm")
    print(f"final loss: {loss} with faults, {calm_loss} without; largest difference of a weight: {difference:.2g}")
    is_equal = abs(loss / calm_loss - 1) < 0.05 if options.strategy else difference < 1e-5
    sys.exit(0 if is_equal and not left else 1)


if __name__ == "__main__":
    main()
