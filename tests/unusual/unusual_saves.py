"""A script that uses ``torch.save`` and ``torch.load`` in unusual ways, and writes down how each has ended."""

import atexit
import contextlib
import gzip
import inspect
import json
import multiprocessing
import os
import random
import tempfile
import zlib
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import torch

STATE = {"weight": torch.arange(1000.0)}
PATHS = ["a", ".pt", "a.b.c.pt", "a.", "ü ñ.pt", "x" * 252 + ".pt", "a\nb.pt", "-rf", "*.pt", "./folder/../z.pt"]
PATHS += ["absent/a.pt", "", ".", "a/", "a\0b", b"bytes.pt", "/dev/null", "~/absent/a.pt", None]
USES = {}


def use(function):
    USES[function.__name__] = function
    return function


def content_and_rights(path):
    return zlib.crc32(Path(path).read_bytes()), os.stat(path).st_mode


def save_twice(path):
    """The second save replaces a file."""
    torch.save(STATE, path)
    torch.save(STATE, path)
    return content_and_rights(path)


@use
def keywords():
    torch.save(obj=STATE, f="keywords.pt", pickle_protocol=4)
    return content_and_rights("keywords.pt")


@use
def an_object_that_cannot_be_pickled():
    torch.save(lambda: 0, "function.pt")


@use
def a_temporary_file_that_is_open():
    with tempfile.NamedTemporaryFile(dir=".") as file:
        torch.save(STATE, file.name)
        return list(torch.load(file))


@use
def the_script_replaces_the_file_itself():
    descriptor, path = tempfile.mkstemp(dir=".")
    os.close(descriptor)
    torch.save(STATE, path)
    os.replace(path, "replaced.pt")
    return os.stat("replaced.pt").st_mode


@use
def a_file_that_is_mapped_into_memory():
    save_twice("mapped.pt")
    state = torch.load("mapped.pt", mmap=True)
    torch.save({"weight": state["weight"] + 1}, "mapped.pt")
    return content_and_rights("mapped.pt")


@use
def threads_and_processes():
    for pool in (ThreadPoolExecutor(4), ProcessPoolExecutor(2, multiprocessing.get_context("fork"))):
        with pool:
            list(pool.map(torch.save, [{"step": 1}] * 8, ["shared.pt"] * 8))
    return content_and_rights("shared.pt")


@use
def open_files():
    with gzip.open("packed.gz", "wb") as file:
        torch.save(STATE, file)
    with gzip.open("packed.gz") as packed, open(os.open("number.pt", os.O_CREAT | os.O_WRONLY), "wb") as file:
        torch.save(torch.load(packed), file)
    return content_and_rights("number.pt")


@use
def a_link_to_no_file():
    os.symlink("target.pt", "link.pt")
    return save_twice("link.pt"), os.path.islink("link.pt")


@use
def links_in_a_circle():
    os.symlink("first", "second")
    os.symlink("second", "first")
    save_twice("first")


@use
def a_strict_umask():
    with contextlib.ExitStack() as restoring:
        restoring.callback(os.umask, os.umask(0o277))
        torch.save(STATE, "private.pt")
    return content_and_rights("private.pt")


@use
def a_save_within_a_save():
    class Saving:
        def __reduce__(self):
            torch.save(STATE, "inner.pt")
            return dict, ()

    torch.save(Saving(), "outer.pt")
    return content_and_rights("inner.pt"), content_and_rights("outer.pt")


@use
def a_limit_on_the_size_of_files():
    import resource  # Windows lacks it

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with contextlib.ExitStack() as restoring:
        restoring.callback(resource.setrlimit, resource.RLIMIT_FSIZE, limits)
        resource.setrlimit(resource.RLIMIT_FSIZE, (3000, limits[1]))
        torch.save(STATE, "large.pt")


@use
def a_working_directory_that_is_gone():
    here = Path.cwd()
    os.mkdir("gone")
    with contextlib.chdir("gone"):
        (here / "gone").rmdir()
        return save_twice(here / "absolute.pt"), list(torch.load(here / "absolute.pt"))


@use
def an_own_class_of_paths():
    class Named:
        def __fspath__(self):
            return "named.pt"

    return save_twice(Named()), list(torch.load(Named()))


@use
def a_dataset_with_a_cache():
    def cached(indices):
        torch.save(indices, f"cache-{indices[0]}.pt")
        return torch.load(f"cache-{indices[0]}.pt")

    return list(torch.utils.data.DataLoader(range(3), collate_fn=cached, num_workers=1, multiprocessing_context="fork"))


@use
def skipped_data():
    with torch.serialization.skip_data():
        torch.save(STATE, "skipped.pt")
    return os.path.getsize("skipped.pt")


@use
def signatures():
    return [(function.__name__, list(inspect.signature(function).parameters)) for function in (torch.save, torch.load)]


@use
def random_numbers():
    random.seed(0)
    save_twice("random.pt")
    return random.random()


def outcome_of(function):
    try:
        return function()
    except Exception as error:
        return f"raises {type(error).__name__}"


def finish(outcomes):
    outcomes["at the exit"] = save_twice("last.pt")
    outcomes["files"] = sorted(os.listdir())
    Path("../outcomes.json").write_text(json.dumps(outcomes))


if __name__ == "__main__":
    os.makedirs("saved/folder")
    os.chdir("saved")
    uses = USES | {ascii(path): partial(save_twice, path) for path in PATHS}
    atexit.register(finish, {name: outcome_of(function) for name, function in uses.items()})
