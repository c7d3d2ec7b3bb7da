"""What loading and saving a model of the optional library transformers have in common."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from threading import RLock
from typing import Any

from manyhands.utils.machine.packages import optional

_LOADING = RLock()
"""transformers changes global settings of torch while it loads a model"""


def library() -> Any:
    """The module ``transformers``; raises UserError if it is not installed."""
    return optional("transformers", "hf:MODEL needs the library transformers", install="transformers")


@contextmanager
def quietly() -> Iterator[None]:
    """Hide the reports and bars of transformers: a run makes its model many times."""
    logging = library().logging
    with _LOADING:
        level, bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
        logging.set_verbosity_error()
        logging.disable_progress_bar()
        try:
            yield
        finally:
            logging.set_verbosity(level)
            if bars:
                logging.enable_progress_bar()


def name_classes(config: Any, classes: Sequence[str]) -> None:
    """Write the classes into a config. Mere numbers do not replace the names that it has for them."""
    numbers = list(classes) == list(map(str, range(config.num_labels)))
    if not numbers or config.id2label[0] == "LABEL_0":
        config.id2label = dict(enumerate(classes))
        config.label2id = {name: number for number, name in enumerate(classes)}
