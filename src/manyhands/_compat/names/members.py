"""Old members of classes, and old parameters of functions.

An old member must work in two directions. A user's code may use it; then it leads to today's member. A user's subclass
may override it; then today's member must lead to it, and ``super()`` back again. For this, such a subclass gets a
*bridge* when it is defined: a version of today's member that uses the old one. Where no bridge is possible, it gets a
warning.
"""

import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial, reduce, wraps
from importlib import import_module
from types import FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from manyhands._compat.names.imports import after_import
from manyhands._compat.names.warning import module_of, warn
from manyhands.utils.errors import RunError, UserError

if TYPE_CHECKING:
    from inspect import Signature

Function = Callable[..., Any]
F = TypeVar("F", bound=Function)

_LOOK_AT_EVERYTHING = ("inspect", "pydoc", "rlcompleter", "unittest.mock")
"""modules that read all members of an object, which is no reason for a warning"""
_ABSENT = object()


class OldMembers:
    """What a class had in earlier releases. ``path``: of the class today, without ``manyhands.``.

    With ``listed=False``, ``dir()`` and editors do not show the old members.
    """

    def __init__(self, path: str, *, listed: bool = True) -> None:
        self._is_listed = listed
        module, _, self._class_name = path.rpartition(".")
        self._members: list[_Member] = []
        self.in_parts: list[_Moved] = []
        """the `moved` members"""
        self._signatures: list[tuple[str, str, Function]] = []
        self._keywords: dict[str, dict[str, str]] = {}
        self._bridges: list[_Bridge | _Around | _Notice] = []
        self._watched: list[_Member] = []
        self._added: list[str] = []
        self._adapters: list[str] = []
        after_import(module)(self._attach)

    def renamed(self, *, use: str = "", **new_names: str) -> None:
        """Attributes, properties and methods that differ only in name. A new name can be a path: ``account.ledger``.

        ``use``: what the warning recommends, if the members have become internal.
        """
        for old, new in new_names.items():
            self._members.append(_Renamed(old, use or new, new))
            if "." not in new:
                self._bridges.append(_Bridge(new, (old,), partial(_forward, old)))

    def moved(
        self, part: str, kind: str, names: str, *, without_part: dict[str, Any] | None = None, **new_names: str
    ) -> None:
        """Members that the attribute ``part`` has now, which is of the class ``kind``. The ``names`` are the same.

        ``without_part``: further members, with their values for an instance that has no such part.
        """
        defaults = without_part or {}
        pairs = ({name: name for name in [*names.split(), *defaults]} | new_names).items()
        members = [_Moved(old, part, new, kind, defaults.get(old, _ABSENT)) for old, new in pairs]
        self._members += members
        self._watched += members
        self.in_parts += members

    def answered(self, function: str, kind: str, names: str, **new_names: str) -> None:
        """Members that ``function(instance)`` has now, which is of the class ``kind``. See `overriding`."""
        pairs = ({name: name for name in names.split()} | new_names).items()
        members = [_Answered(old, function, new, kind) for old, new in pairs]
        self._members += members
        self._watched += members
        self._bridges.append(_Notice(members))

    def watched(self, names: str) -> None:
        """Warn a subclass that defines one of these old members in vain. `moved` and `answered` ones need no entry."""
        self._watched += [member for member in self._members if member.name in names.split()]

    def overriding(self, kind: type) -> dict[str, str]:
        """Return the `answered` members that a user's class overrides, by their new names."""
        answered = [member for member in self._members if isinstance(member, _Answered)]
        return {member.new: member.name for member in answered if overrides(kind, member.name)}

    def added(self, names: str) -> None:
        """New members that every run needs. A subclass that has its own use for one of the ``names`` is warned."""
        self._added += names.split()

    def adapted_by(self, path: str) -> None:
        """Import the function at this ``path`` when a user defines a subclass, and call it with that class.

        It may return the names of the overrides that it has given their effect.
        """
        self._adapters.append(path)

    def listed_in(self, path: str, names: str) -> None:
        """Let ``dir()`` of a subclass show these members, because a release has listed them there."""
        module, _, class_name = path.rpartition(".")

        @after_import(module)
        def add(module: ModuleType) -> None:
            members = {member.name: member for member in self._members if member.name in names.split()}
            getattr(module, class_name).__bases__ += (type("Listed", (), {"__module__": __name__, **members}),)

    def method(self, name: str, *, use: str) -> Callable[[F], F]:
        """Decorates an old method. If subclasses could override it, it needs a `bridge`."""
        return self._adding(lambda function: self._members.append(_Method(name, use, function)))

    def attribute(self, name: str, *, use: str) -> Callable[[F], F]:
        """Decorates a function that computes an old attribute."""
        return self._adding(lambda function: self._members.append(_Attribute(name, use, function)))

    def signature(self, name: str, *, use: str) -> Callable[[F], F]:
        """Decorates the old form of a method that now has other parameters. It gets the calls that do not fit these."""
        return self._adding(lambda function: self._signatures.append((name, use, function)))

    def keywords(self, method: str, **new_names: str) -> None:
        """Parameters of a method that differ only in name, also in our subclasses."""
        self._keywords[method] = new_names

    def removed(self, name: str, why: str) -> None:
        """A member that cannot come back. Using or overriding it fails with ``why``, which says what to do."""
        self._members.append(_Removed(name, why))

    def bridge(self, name: str, *hooks: str) -> Callable[[F], F]:
        """Decorates what replaces today's method ``name`` in subclasses that override one of the old ``hooks``.

        After ``self``, the function gets the method that it replaces.
        """
        return self._adding(
            lambda function: self._bridges.append(_Bridge(name, hooks, partial(_replacement, function, name)))
        )

    def bridged_attribute(self, name: str, *hooks: str) -> Callable[[F], F]:
        """Like `bridge`, for a function that computes one of today's attributes."""
        return self._adding(
            lambda function: self._bridges.append(_Bridge(name, hooks, lambda kind: property(function)))
        )

    def around(self, name: str, *, parameter: str, use: str) -> Callable[[F], F]:
        """Decorates what calls a subclass's own method ``name`` if that has an old ``parameter``.

        After ``self``, the function gets that method.
        """
        return self._adding(lambda function: self._bridges.append(_Around(name, parameter, use, function)))

    @staticmethod
    def _adding(add: Callable[[Function], None]) -> Callable[[F], F]:
        def decorate(function: F) -> F:
            add(function)
            return function

        return decorate

    def _attach(self, module: ModuleType) -> None:
        owner = getattr(module, self._class_name)
        home = owner if self._is_listed else _unlisted_base(owner)
        for member in self._members:
            assert member.name not in vars(owner), f"{owner.__name__}.{member.name} is in use again"
            member.owner = owner
            setattr(home, member.name, member)
        for name, use, old in self._signatures:
            either = with_old_signature(getattr(owner, name), old, f"{owner.__name__}.{name}", use)
            if isinstance(method := vars(home).get(name), _Method):
                method.function = either
            else:
                setattr(owner, name, either)
        self._take_old_keywords(owner)
        own = vars(owner).get("__init_subclass__")

        def init_subclass(kind: Any, /, **options: Any) -> None:
            (own.__get__(None, kind) if own else super(owner, kind).__init_subclass__)(**options)
            if _is_ours(kind):
                self._take_old_keywords(kind)
            else:
                self._adapt(kind)

        owner.__init_subclass__ = classmethod(init_subclass)

    def _take_old_keywords(self, kind: Any) -> None:
        for name, new_names in self._keywords.items():
            if name in vars(kind) and not hasattr(vars(kind)[name], "new_names"):  # it may have two of our bases
                setattr(kind, name, with_old_keywords(vars(kind)[name], **new_names))
        for subclass in kind.__subclasses__():
            self._take_old_keywords(subclass)

    def _adapt(self, kind: type) -> None:
        for member in self._members:
            if isinstance(member, _Removed) and overrides(kind, member.name):
                raise UserError(f"{kind.__name__}.{member.name} is no longer called: {member.use}")
        for bridge in self._bridges:
            bridge.add_to(kind)
        served = {name for path in self._adapters for name in find(path)(kind) or ()}
        for member in self._watched:
            is_in_vain = member.name not in served and _defines(kind, member)
            if is_in_vain and not any(bridge.serves(kind, member.name) for bridge in self._bridges):
                warnings.warn(
                    f"{kind.__name__}.{member.name} no longer replaces {self._class_name}.{member.name}, because the "
                    f"run uses {member.use}. Change that instead, or rename yours if it means something else",
                    stacklevel=1,
                )
        for name in vars(kind).keys() & self._added:
            hides = f"{kind.__name__}.{name} hides {self._class_name}.{name}"
            warnings.warn(f"{hides}, which the run needs: give yours another name", stacklevel=1)


class _WithoutBases(type):
    """Makes a class whose bases ``dir()`` does not find. The search for an attribute does not ask this."""

    __bases__ = property(lambda kind: ())


def _unlisted_base(owner: Any) -> type:
    """Give a class another base, and return it. Unlike ``__getattr__``, it serves ``super()``, and costs no time."""
    base = type(f"Old{owner.__name__}", (), {"__module__": __name__})
    owner.__bases__ += (_WithoutBases("Unlisted", (base,), {"__module__": __name__}),)
    return base


def find(path: str) -> Any:
    """Import a class or function of the package by its ``path``."""
    module, _, name = path.rpartition(".")
    return getattr(import_module(f"manyhands.{module}"), name)


def inherited(instance: Any, old: str) -> Any:
    """Where an old member finds today's: behind the subclasses that override it, whose bridges would lead back."""
    found = instance
    for kind in (instance if isinstance(instance, type) else type(instance)).__mro__:
        if old in vars(kind):
            if _is_ours(kind):
                break
            found = super(kind, instance)
    return found


def built_in(kind: type, name: str) -> Any:
    """The member that a user's class would inherit from this package."""
    return next((vars(base)[name] for base in kind.__mro__ if _is_ours(base) and name in vars(base)), None)


def with_members(part: Any, module: str, **members: Any) -> None:
    """Give one object further members, in a class of that ``module``. Those of a user's module come before ours."""
    kind = type(part)
    added = type(kind.__name__, (kind,), {"__module__": module, **members})
    if _is_ours(added) and not _is_ours(kind):
        added.__bases__ = (next(filter(_is_ours, kind.__mro__)),)
        added = type(kind.__name__, (kind, added), {"__module__": kind.__module__})
    part.__class__ = added


def with_old_signature(current: Function, old: Function, name: str, use: str) -> Function:
    """A function that calls ``current``, or ``old`` with a warning if the arguments only fit that."""
    fits_current, fits_old = _Shape.of(current).fits, _Shape.of(old).fits

    @wraps(current)
    def either(*args: Any, **kwargs: Any) -> Any:
        if fits_current(args, kwargs) or not fits_old(args, kwargs):
            return current(*args, **kwargs)
        _warn_user(f"{name}({', '.join(_parameters(old))})", use)
        return old(*args, **kwargs)

    vars(either).update(old=old, current=current, __signature__=_signature(either, follow_wrapped=False))
    return either


def with_old_keywords(function: Function, **new_names: str) -> Function:
    """A function that also takes the old names of keyword arguments."""

    @wraps(function)
    def renaming(*args: Any, **kwargs: Any) -> Any:
        for old, new in new_names.items():
            if old in kwargs and new not in kwargs:
                warn(f"{function.__qualname__}({old}=)", f"{new}=")
                kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    signature = _signature(function)
    parameters = [*signature.parameters.values(), *_signature(lambda **deprecated: None).parameters.values()]
    vars(renaming).update(current=function, new_names=new_names, __signature__=signature.replace(parameters=parameters))
    return renaming


# ---- Using an old member


class _Member:
    owner: type

    def __init__(self, name: str, use: str, function: Function | None = None) -> None:
        self.name, self.use = name, use
        self.function: Any = function

    def __get__(self, instance: Any, kind: type | None = None) -> Any:
        if self.name in getattr(instance, "__dict__", ()):  # a subclass's own field
            return vars(instance)[self.name]
        user = module_of(sys._getframe(1))
        if user == "dataclasses":  # it looks for the default of a subclass's field with the same name
            raise AttributeError(self.name)
        if user not in _LOOK_AT_EVERYTHING and not user.startswith("manyhands._compat.names"):
            self.warn()
        return self.read(instance, kind)

    def warn(self) -> None:
        warn(f"{self.owner.__name__}.{self.name}", self.use)

    def read(self, instance: Any, kind: Any) -> Any:
        raise NotImplementedError

    def model(self) -> Function | None:
        """A function with the parameters of the old member; None if that was no method."""
        return None


class _Renamed(_Member):
    def __init__(self, name: str, use: str, path: str) -> None:
        super().__init__(name, use)
        self.path = path.split(".")

    def read(self, instance: Any, kind: Any) -> Any:
        try:
            return reduce(getattr, self.path, inherited(kind if instance is None else instance, self.name))
        except AttributeError:
            if instance is None:  # only instances have it
                return self
            raise

    def __set__(self, instance: Any, value: Any) -> None:
        if self.name in getattr(instance, "__dataclass_fields__", ()):
            vars(instance)[self.name] = value
            return
        self.warn()
        *path, last = self.path
        setattr(reduce(getattr, path, instance), last, value)

    def __getattr__(self, name: str) -> Any:
        """It may have been a property, on which an override builds with ``fget`` or ``setter``."""
        if name not in ("fget", "fset", "getter", "setter"):
            raise AttributeError(name)
        return getattr(property(self.__get__, self.__set__), name)

    def model(self) -> Function | None:
        return _function(built_in(self.owner, self.path[0]))


class _Moved(_Renamed):
    def __init__(self, name: str, part: str, new: str, kind: str, default: object = _ABSENT) -> None:
        super().__init__(name, f"{part}.{new}", f"{part}.{new}")
        self.part, self.new, self.kind, self.default = part, new, kind, default

    def read(self, instance: Any, kind: Any) -> Any:
        if not (model := self.model()):
            if instance is None:  # a field's default may be a function, whose parameters are promised
                return _function(vars(find(self.kind)).get(self.new)) or self
            return self._in_part(instance)
        if not _Shape.of(model).has_self:
            return model

        if instance is not None:
            with suppress(AttributeError):  # without the part, only a call fails
                return self._in_part(instance)

        @wraps(model)
        def method(self_: Any, *args: Any, **kwargs: Any) -> Any:
            return self._in_part(self_)(*args, **kwargs)

        return method if instance is None else MethodType(method, instance)

    def _in_part(self, instance: Any) -> Any:
        try:
            part = getattr(instance, self.part)
        except RunError as error:
            if self.default is _ABSENT:
                raise AttributeError(str(error)) from None  # `hasattr` must not fail
            return self.default
        return getattr(inherited(part, self.new), self.new)

    def model(self) -> Function | None:
        kind = find(self.kind)
        return None if self.new in kind.__dataclass_fields__ else _function(vars(kind).get(self.new))


class _Answered(_Moved):
    def __init__(self, name: str, function: str, new: str, kind: str) -> None:
        super().__init__(name, function, new, kind)
        self.use = f"manyhands.{function}(…).{new}"

    def read(self, instance: Any, kind: Any) -> Any:
        if instance is None and not self.model():
            with suppress(TypeError, UserError):  # a class answers for its default options, if it has such
                return self._in_part(kind())
        return super().read(instance, kind)

    def _in_part(self, instance: Any) -> Any:
        return getattr(inherited(find(self.part)(instance), self.new), self.new)

    def __set__(self, instance: Any, value: Any) -> None:
        vars(instance)[self.name] = value  # an option of this name


class _Method(_Member):
    def read(self, instance: Any, kind: Any) -> Any:
        return self.function if instance is None else MethodType(self.function, instance)

    def model(self) -> Function | None:
        return _function(getattr(self.function, "current", self.function))


class _Attribute(_Member):
    def read(self, instance: Any, kind: Any) -> Any:
        return self if instance is None else self.function(instance)


class _Removed(_Member):
    def warn(self) -> None:
        """The error says it all."""

    def read(self, instance: Any, kind: Any) -> Any:
        raise AttributeError(f"{self.owner.__name__}.{self.name} no longer exists: {self.use}")


def _warn_user(old: str, use: str) -> None:
    if not module_of(sys._getframe(2)).startswith("manyhands._compat.names"):
        warn(old, use)


# ---- Overriding an old member


class _Bridge(NamedTuple):
    name: str
    hooks: tuple[str, ...]
    make: Callable[[type], Any]

    def add_to(self, kind: type) -> None:
        definer = _definer(kind, self.name)
        if definer and not _is_ours(definer):  # the user's own, or a bridge
            return
        overridden = [hook for hook in self.hooks if overrides(kind, hook)]
        for hook in overridden:
            old = built_in(kind, hook)
            warn(f"overriding {hook} in {kind.__name__}", old.use if isinstance(old, _Member) else self.name)
        if overridden:
            setattr(kind, self.name, self.make(kind))

    def serves(self, kind: type, old: str) -> bool:
        return old in self.hooks and overrides(kind, old)


class _Around(NamedTuple):
    name: str
    parameter: str
    use: str
    function: Function

    def add_to(self, kind: type) -> None:
        own, around = _function(vars(kind).get(self.name)), self.function
        if not own or self.parameter not in _parameters(own):
            return
        warn(f"the parameter {self.parameter} of {kind.__name__}.{self.name}", self.use)

        @wraps(own)
        def method(instance: Any, *args: Any, **kwargs: Any) -> Any:
            return around(instance, MethodType(own, instance), *args, **kwargs)

        setattr(kind, self.name, method)

    def serves(self, kind: type, old: str) -> bool:
        return False


class _Notice(NamedTuple):
    """Warns a subclass that overrides `OldMembers.answered` members."""

    members: list[_Answered]

    def add_to(self, kind: type) -> None:
        for member in self.members:
            if member.name in vars(kind) and overrides(kind, member.name):
                warn(f"overriding {member.name} in {kind.__name__}", f"manyhands.{member.part}.register")

    def serves(self, kind: type, old: str) -> bool:
        return any(member.name == old for member in self.members) and overrides(kind, old)


def _defines(kind: type, member: _Member) -> bool:
    """Whether a user's class has a field or a method that an earlier release would have taken for this ``member``."""
    from inspect import get_annotations

    if isinstance(member, _Answered) and any(_is_option(base, member.name) for base in kind.__mro__):
        return False
    own = _own(kind, member.name)
    if own is _ABSENT and member.name not in get_annotations(kind):
        return False
    model, function = member.model(), _function(getattr(own, "__wrapped__", own))
    return model is None or (function is not None and _can_replace(function, model))


def _own(kind: type, name: str) -> Any:
    """The member of this name, if one of the user's classes defines it."""
    definer = _definer(kind, name)
    return _ABSENT if definer is None or _is_ours(definer) else vars(definer)[name]


def is_own(kind: type, name: str) -> bool:
    """Whether one of the user's classes defines the member of this name."""
    return _own(kind, name) is not _ABSENT


class _Forward:
    """Today's member, in a subclass that overrides it under its old name."""

    def __init__(self, old: str) -> None:
        self.old = old

    def __get__(self, instance: Any, kind: type | None = None) -> Any:
        return getattr(kind if instance is None else instance, self.old)


def _forward(old: str, kind: type) -> _Forward:
    return _Forward(old)


def _replacement(function: Function, name: str, kind: Any) -> Function:
    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        return function(self, getattr(super(kind, self), name), *args, **kwargs)

    return method


def overrides(kind: type, name: str) -> bool:
    """Whether a user's class overrides an old member. A class for a later release may have its own use for the name."""
    definer, old = _definer(kind, name), built_in(kind, name)
    if definer is None or _is_ours(definer):
        return False
    if isinstance(old, _Answered) and _is_option(definer, name):
        return False
    function = _function(vars(definer)[name])
    if not isinstance(old, _Member):
        if not function or not hasattr(old, "old"):  # see `with_old_signature`
            return False
        return _takes(function, old.old) and not _takes(function, old.current)
    if isinstance(old, _Removed):
        return bool(function) and not _uses(definer, name)
    model = old.model()
    if not function or not model:
        return not function and not model
    if not _can_replace(function, model):
        return False
    return _parameters(function) == _parameters(model) or not _uses(definer, name)


def _is_option(kind: type, name: str) -> bool:
    """Whether a class annotates this name as a field. Its decorator may not have run yet."""
    from inspect import get_annotations

    return name in (annotations := get_annotations(kind)) and "ClassVar" not in str(annotations[name])


def _can_replace(function: Function, model: Function) -> bool:
    from inspect import iscoroutinefunction

    return iscoroutinefunction(function) == iscoroutinefunction(model) and _takes(function, model)


def _uses(kind: type, name: str) -> bool:
    """Whether another method of the class uses this member."""
    others = [_function(member) for other, member in vars(kind).items() if other != name]
    return any(name in function.__code__.co_names for function in others if function)


def _is_ours(kind: type) -> bool:
    return kind.__module__.startswith("manyhands.")


def _definer(kind: type, name: str) -> type | None:
    return next((base for base in kind.__mro__ if name in vars(base)), None)


def _function(member: Any) -> FunctionType | None:
    function = member.__func__ if isinstance(member, staticmethod | classmethod) else member
    return function if isinstance(function, FunctionType) else None


def _signature(function: Function, *, follow_wrapped: bool = True) -> "Signature":
    from inspect import signature  # it would double the time of ``manyhands --help``

    return signature(function, follow_wrapped=follow_wrapped)


def _parameters(function: Function) -> list[str]:
    return [name for name in _signature(function).parameters if name not in ("self", "cls")]


def _takes(function: Function, model: Function) -> bool:
    """Whether a method can be called with the arguments that another one requires."""
    ours, theirs = _Shape.of(function), _Shape.of(model)
    arguments = theirs.required - theirs.has_self + ours.has_self
    return ours.required <= arguments <= ours.most


class _Shape(NamedTuple):
    """What a function takes. Checking this is much faster than binding a signature."""

    names: frozenset[str]
    required: int
    most: int

    @classmethod
    def of(cls, function: Function) -> "_Shape":
        parameters = _signature(function).parameters
        named = [one for one in parameters.values() if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
        most = len(named) if len(named) == len(parameters) else sys.maxsize
        return cls(frozenset(parameters), sum(one.default is one.empty for one in named), most)

    @property
    def has_self(self) -> bool:
        return not self.names.isdisjoint({"self", "cls"})

    def fits(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        return self.required <= len(args) + len(kwargs) <= self.most and self.names.issuperset(kwargs)
