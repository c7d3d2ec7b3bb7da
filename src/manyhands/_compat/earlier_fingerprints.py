"""The digests that a run of today would have got from an earlier release, or with another version of PyTorch."""

import inspect
import re
from contextlib import suppress
from typing import NamedTuple

from manyhands.trainer.code_digests import ALL, OwnFiles, short_digest
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.fingerprint import codes_of, digests_of_settings, given_functions, model_digest
from manyhands.trainer.typed_code import Code
from manyhands.utils.config.reachable import class_or_function_of

_BIAS_OF_NORM = re.compile(r"(affine=\w+), bias=\w+")
_AFFINE_OF_NORM = re.compile(r"(affine=)(\w+)")


class EarlierDigests(NamedTuple):
    """Entries of a fingerprint, in other forms than today's."""

    files: dict[str, str]
    """as in a run without a digest of its behaviour"""
    model: str | None
    """with another version of PyTorch; None if that makes no difference"""

    @classmethod
    def of(cls, experiment: Experiment) -> "EarlierDigests":
        return cls(_files(experiment), _model_in_other_torch(experiment))

    def files_as_today(self, stored: dict[str, str], today: dict[str, str]) -> dict[str, str]:
        """Translate the ``files`` of such a run: return those of ``today`` for the same code, and otherwise others."""
        if sorted(stored.values()) == sorted(self.files.values()):
            return today
        return stored | {"in the earlier form": ""}


class _EarlierFiles(OwnFiles):
    """A lambda counted with its whole file, and an inner function with its outer one. All other statements counted."""

    def names_for(self, code: Code) -> list[str]:
        name = code.__qualname__.partition(".")[0]
        return [ALL if name == "<lambda>" else name]

    def counts_anyway(self, *_: object) -> bool:
        return True

    def check_namesake(self, *_: object) -> None:
        """Today's fingerprint checks the files that a run really uses."""


def _files(experiment: Experiment) -> dict[str, str]:
    """Most lambdas also counted with the lines in which they are written."""
    task, files = experiment.task, _EarlierFiles()
    digests = files.digests(codes_of(experiment.specification, task, experiment.architecture.meta_module))
    for name, function in given_functions(task).items():
        code = class_or_function_of(function)
        if code.__qualname__ == "<lambda>" and files.file_of(code):
            with suppress(OSError):
                digests[f"the lambda for {name}"] = short_digest(*inspect.getsource(code).split())
    return digests | digests_of_settings(task)


def _model_in_other_torch(experiment: Experiment) -> str | None:
    """Older versions of PyTorch print a norm layer without its ``bias``."""
    model = experiment.architecture.meta_module
    layers, norms = _BIAS_OF_NORM.subn(r"\1", str(model))
    if not norms:  # this may be an older version
        layers, norms = _AFFINE_OF_NORM.subn(r"\1\2, bias=\2", layers)
    return model_digest(layers, experiment.specification, experiment.task, model) if norms else None
