"""The devices that ``--gpu`` names."""

from manyhands.clusters.simulated.hardware.gpus import GPUS, gpu_named
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.utils.errors import UserError


def read_devices(text: str) -> tuple[DeviceProfile, ...]:
    """One device for all hosts, or with commas, a GPU for each host. Raises UserError if one is unknown."""
    if text == "nominal" or text.lower().endswith(".json"):
        return (DeviceProfile.load(text),)
    names = [name.strip() for name in text.split(",")]
    for name in names:
        if not gpu_named(name):
            raise UserError(
                f"unknown GPU '{name}': choose from {', '.join(GPUS)}, or name a calibrated .json file. For any other "
                "device, run your script on it with manyhands.distribute(…, out=FOLDER), and ask manyhands advise "
                "--run FOLDER"
            )
    return tuple(map(DeviceProfile.load, names))


def count_hosts(devices: tuple[DeviceProfile, ...], hosts: int | None, *, has_slow: bool) -> int | None:
    """A list of GPUs gives the number of hosts. Raises UserError if other options contradict it."""
    if len(devices) < 2:
        return hosts
    if hosts not in (None, len(devices)):
        raise UserError(f"--gpu names {len(devices)} GPUs, but --hosts is {hosts:,}: name one for each host")
    if has_slow:
        raise UserError("--slow and a list in --gpu both say how the hosts differ: use one of them")
    return len(devices)
