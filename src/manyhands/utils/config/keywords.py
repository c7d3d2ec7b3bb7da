"""Keywords that are no fields: those that stand for other options, and unknown ones, for which users get advice."""

import inspect
from collections.abc import Callable
from functools import wraps
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias, TypeVar, cast

from manyhands.utils.config.values import perhaps
from manyhands.utils.errors import UserError

T = TypeVar("T")
K = TypeVar("K", bound=type[Any])

_TAKERS = ("Specification", "Task", "train", "compare")
"""the public names that take a part of a run's description"""
_WITHOUT_SPECIFICATION = ("distribute", "join")
"""the functions whose callers write no `Specification`, so that the advice below would mislead them"""
_INSTEAD = {
    "callbacks": (
        'to stop early, write Specification(validation=0.1, patience=3, keep="best"); to change the learning rate, '
        'Specification(schedule="cosine"); to watch the run, train(observer=print)'
    ),
    "sample_weight": "give the data as (x, weights, y), and weigh the losses in Task(step=…)",
    "class_weight": "weigh the classes yourself, in Task(loss=…) or Task(step=…)",
    "custom_objects": "a run needs none; give them to keras.saving.load_model when you load its model.keras",
    "validation_data": "write Task(validation=…)",
    "validation_split": "write Specification(validation=0.1)",
    "steps_per_epoch": "an epoch is one pass over the data; to shorten it, write Specification(samples=…)",
    "initial_epoch": "to continue a run, call train again with the same out=",
    "shuffle": "a run always shuffles the training samples, so remove it",
    "verbose": "to hide the progress, write train(quiet=True)",
    "mixed_precision": 'write Specification(precision="bf16")',
    "transform": "write Task(augmentation=…) for the training inputs, or transform the items in your Dataset",
    "criterion": "write Task(loss=…)",
    "learning_rate": "write Specification(lr=…)",
    "lr_scheduler": "write Task(scheduler=…)",
    **dict.fromkeys(["x", "y"], "write Task(train=(x, y))"),
}
"""what to write for the keywords of Keras' ``fit`` and of other trainers"""

# The type of a field that holds a T, and also takes its text. A dataclass has one type for an argument and for its
# attribute. With `T | Any`, type checkers let text in, and still check each use of the attribute as a T. A descriptor
# would be more exact, but mypy gives the attribute the argument's type in the subclasses of a frozen dataclass.
if TYPE_CHECKING:
    OrText: TypeAlias = T | Any
else:
    OrText = Annotated[T, None]


def translating(translate: Callable[[dict[str, Any]], dict[str, Any]]) -> Callable[[K], K]:
    """Let a dataclass take more keywords than it has fields. ``translate`` turns all keywords into those of fields."""

    def decorate(kind: K) -> K:
        initialise = kind.__init__

        @wraps(initialise)
        def init(self: object, **options: Any) -> None:
            initialise(self, **translate(options))

        kind.__init__ = init
        return kind

    return decorate


def explaining_keywords[F: Callable[..., Any]](taker: F) -> F:
    """Let a function or a dataclass raise UserError for an unknown keyword, with what to write instead."""
    function = vars(taker)["__init__"] if isinstance(taker, type) else taker
    known = inspect.signature(function).parameters.keys()

    @wraps(function)
    def checked(*arguments: Any, **options: Any) -> Any:
        if name := next((name for name in options if name not in known), None):
            advice = "" if taker.__name__ in _WITHOUT_SPECIFICATION else advice_on_keyword(name)
            advice = advice or perhaps(name, known) or f": see help(manyhands.{taker.__name__})"
            raise UserError(f"{taker.__name__} takes no {name}={advice}")
        try:
            return function(*arguments, **options)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # this frame tells users nothing
            raise

    if isinstance(taker, type):
        taker.__init__ = checked  # type: ignore[misc]
        return cast(F, taker)
    return cast(F, checked)


def advice_on_keyword(name: str) -> str:
    """The end of the error for a keyword that belongs elsewhere, or to another library; otherwise empty."""
    if advice := _INSTEAD.get(name) or _INSTEAD.get(f"{name}s") or _INSTEAD.get(name.removesuffix("s")):
        return f": {advice}"
    takers = [taker for taker in _TAKERS if name in inspect.signature(resolve_name(f"manyhands:{taker}")).parameters]
    return f": it is an argument of {' and of '.join(takers)}" if takers else ""
