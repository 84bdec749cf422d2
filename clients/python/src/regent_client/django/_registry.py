"""The tasks that a worker may run. Only the settings decide what is imported, never a message."""

import pkgutil
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from types import ModuleType
from typing import Any

from django.apps import apps
from django.tasks import Task
from django.tasks.exceptions import InvalidTask
from django.utils.module_loading import module_has_submodule


def discover(modules: Sequence[str]) -> "dict[str, Task[..., Any]]":
    """Imports each app's `tasks` and the given modules, with their submodules. Returns their tasks by path.

    Each name that a task has in these modules is a path too, so the backlog of a task that was moved or renamed still runs.
    """
    of_apps = [f"{app.name}.tasks" for app in apps.get_app_configs() if module_has_submodule(app.module, "tasks")]
    searched = [module for name in (*of_apps, *modules) for module in _with_submodules(name)]
    named = {f"{module.__name__}.{name}": value for module in searched for name, value in list(vars(module).items()) if _is_task(value)}
    tasks: dict[str, Task[..., Any]] = {}
    for task in named.values():
        if tasks.setdefault(task.module_path, task).func != task.func:
            raise InvalidTask(f"Two different tasks have the path {task.module_path}. Define each with `def` and a name of its own.")
    return named | tasks


def require_registered(task: "Task[..., Any]", modules: Sequence[str], alias: str) -> None:
    """In the usual case this imports nothing, because a web server may lack the packages that other tasks need."""
    home, roots = task.func.__module__, {*modules, *(f"{app.name}.tasks" for app in apps.get_app_configs())}
    package = home
    while package and package not in roots and _is_searched(package) and not _lacks_init(package):
        package = package.rpartition(".")[0]
    if package in roots and _is_same(getattr(sys.modules.get(home), task.name, None), task):
        return
    if _is_same(found := discover(modules).get(task.module_path), task):
        return
    if found:
        remedy = "Another function has the same path, so give this one a name of its own"
    elif _lacks_init(package) and any(package.startswith(f"{root}.") for root in roots):
        remedy = f"Add the file __init__.py to the package {package}"
    else:
        remedy = f"Move it to the module `tasks` of an installed app, or add {home!r} to MODULES in the OPTIONS of TASKS[{alias!r}]"
    raise InvalidTask(f"No worker would find {task.module_path}. {remedy}.")


def _lacks_init(name: str) -> bool:
    """`pkgutil` skips such a folder, which may hold scripts or data."""
    module = sys.modules.get(name)
    return hasattr(module, "__path__") and not getattr(module, "__file__", None)


def _is_same(value: Any, task: "Task[..., Any]") -> bool:
    return _is_task(value) and value.func == task.func


def _is_task(value: object) -> bool:
    # `isinstance` would evaluate lazy objects.
    return issubclass(type(value), Task)


def _is_searched(submodule: str) -> bool:
    """Tests may need packages that a server lacks."""
    name = submodule.rpartition(".")[2]
    return name not in ("__main__", "conftest", "tests") and not name.startswith("test_")


def _with_submodules(name: str) -> Iterator[ModuleType]:
    yield (module := import_module(name))
    for inner in pkgutil.iter_modules(getattr(module, "__path__", []), prefix=f"{name}."):
        if _is_searched(inner.name):
            yield from _with_submodules(inner.name)
