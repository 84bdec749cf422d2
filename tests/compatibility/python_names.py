"""Prints the public names of the installed Python client, in the form that `interface.py` describes.

The names say how a program can call the client, so `**options` with a TypedDict equals keyword parameters, and a property an attribute.
"""

import ast
import importlib
import inspect
import textwrap
import typing
from collections.abc import Iterator

import regent_client

# `django.backend` is missing, because only Django 6 can import it.
MODULES = ("testing", "django", "django.testing")
PROTOCOLS = {"__enter__", "__exit__", "__aenter__", "__aexit__", "__class_getitem__"}


def is_own(item):
    return getattr(item, "__module__", "").partition(".")[0] == regent_client.__name__


def attributes(cls):
    """The members of a class, and the attributes that its methods assign."""
    found = {name for name in PROTOCOLS if hasattr(cls, name)}
    for base in filter(is_own, cls.__mro__):
        tree = ast.parse(textwrap.dedent(inspect.getsource(base)))
        targets = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)]
        assigned = [node.attr for node in targets if ast.unparse(node.value) == "self"]
        found |= {name for name in (*vars(base), *inspect.get_annotations(base), *assigned) if not name.startswith("_")}
    return found


def calls(owner, parameters):
    """How arguments can be passed. A new optional parameter only adds names, and a new required one removes some."""
    positional = [each for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
    named = [each for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)]
    keywords = {each.name: each.default is each.empty for each in named}
    for each in parameters:
        if each.kind is each.VAR_POSITIONAL:
            yield f"{owner} positions: any"
        elif each.kind is each.VAR_KEYWORD and typing.get_origin(each.annotation) is typing.Unpack:
            (options,) = typing.get_args(each.annotation)
            keywords |= {name: name in options.__required_keys__ for name in options.__annotations__}
    yield from (f"{owner} positions: {n} {each.name}" for n, each in enumerate(positional, 1))
    yield from (f"{owner} keywords: {name}" for name in keywords)
    yield from (f"{owner} optional: {name}" for name, is_required in keywords.items() if not is_required)
    yield from (f"{owner} arguments: {n}" for n in range(sum(keywords.values()), len(keywords) + 1))


def function(owner, item, skipped=0):
    if inspect.isfunction(item):
        yield f"{owner} is: {'async' if inspect.iscoroutinefunction(item) else 'blocking'}"
        yield from calls(owner, list(inspect.signature(item, eval_str=True).parameters.values())[skipped:])


def names():
    for name in regent_client.__all__:
        item, owner = getattr(regent_client, name), f"python {name}"
        yield f"python exports: {name}"
        yield from function(owner, item)
        if not inspect.isclass(item):
            continue
        bases = [base for base in item.__mro__[1:-1] if base.__module__ == "builtins" or base.__name__ in regent_client.__all__]
        yield from (f"{owner} extends: {base.__name__}" for base in bases)
        for member in attributes(item):
            yield f"{owner} members: {member}"
            if member not in PROTOCOLS:
                yield from function(f"{owner}.{member}", getattr(item, member, None), skipped=1)
        # Only the client creates queues and jobs, so their constructors are private.
        if not name.endswith(("Queue", "Job")):
            yield from function(f"{owner}()", item.__init__ if inspect.isfunction(item.__init__) else item.__new__, skipped=1)


def names_of_modules() -> Iterator[str]:
    for name in MODULES:
        module = importlib.import_module(f"regent_client.{name}")
        for export in module.__all__:
            yield f"python {name} exports: {export}"
            yield from function(f"python {name}.{export}", getattr(module, export))


if __name__ == "__main__":
    print("\n".join([*names(), *names_of_modules()]))
