"""Changes the attributes of an object for a while."""

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def overriding(target: object, **values: object) -> Iterator[None]:
    """Give an object other attributes in this block. Its class is not asked, so it cannot refuse."""
    attributes = vars(target)
    before = {name: attributes[name] for name in values if name in attributes}
    attributes.update(values)
    try:
        yield
    finally:
        for name in values.keys() - before.keys():
            del attributes[name]
        attributes.update(before)
