"""What scripts import from the public modules of each release is there, and takes the arguments that it took."""

import ast
import importlib
import inspect

import pytest

from swarm._moved import NEW_NAMES

RELEASES = ("released", "second_release", "third_release")


def public_modules(folder):
    """Name -> source file: the modules directly in swarm/, also those that have moved, and the Python API."""
    patterns = ("[!_]*.py", "__init__.py", "cli/__init__.py", "config/*.py", "api/*.py")
    files = {module_name(folder, path): path for pattern in patterns for path in (folder / "swarm").glob(pattern)}
    moved = {old: folder / f"{new.replace('.', '/')}.py" for old, new in NEW_NAMES.items() if old.count(".") == 1}
    if (folder / "swarm" / "_moved.py").exists():
        files |= {old: path for old, path in moved.items() if path.exists()}
    return files


def module_name(folder, path):
    return ".".join(path.relative_to(folder).with_suffix("").parts).removesuffix(".__init__")


def public(nodes):
    """Name -> where it is defined, or None for what is imported to be passed on (`import X as X`, `__all__`)."""
    found = {}
    for node in nodes:
        if isinstance(node, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)):
            found[node.name] = node
        elif isinstance(node, (ast.Assign, ast.AnnAssign)):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names = [name.id for target in targets for name in ast.walk(target) if isinstance(name, ast.Name)]
            found |= dict.fromkeys(names, node)
            if names == ["__all__"]:
                found = dict.fromkeys(ast.literal_eval(node.value)) | found
        elif isinstance(node, ast.ImportFrom):
            found |= {alias.name: None for alias in node.names if alias.name == alias.asname}
    return {name: node for name, node in found.items() if not name.startswith("_")}


def problems(where, node, now):
    """What of `node`, a definition in the released source, cannot be used with `now`, the object of that name."""
    if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)) and callable(now):
        return call_problems(where, node, now)
    if not isinstance(node, ast.ClassDef):
        return []
    found = []
    fields = inspect.signature(now).parameters if hasattr(now, "__dataclass_fields__") else {}
    for name, member in public(node.body).items():
        if not hasattr(now, name) and name not in fields:
            found.append(f"{where}.{name} is gone")
        else:
            found += problems(f"{where}.{name}", member, inspect.getattr_static(now, name, None))
    for member in node.body:
        if isinstance(member, ast.FunctionDef) and member.name == "__init__":
            found += call_problems(where, member, now.__init__)
    old_fields = [
        member.target.id
        for member in node.body
        if isinstance(member, ast.AnnAssign) and "ClassVar" not in ast.unparse(member.annotation)
    ]
    if fields and [name for name in fields if name in old_fields] != old_fields:
        found.append(f"{where} takes {list(fields)}; released: {old_fields}")
    return found


def call_problems(where, node, now):
    """With all arguments, and with those that had to be given."""
    now = getattr(now, "__func__", now)
    arguments = node.args
    positional = [argument.arg for argument in (*arguments.posonlyargs, *arguments.args)]
    needed = positional[: len(positional) - len(arguments.defaults)]
    named = dict(zip([argument.arg for argument in arguments.kwonlyargs], arguments.kw_defaults, strict=True))
    found = []
    for names, keywords in (
        (positional, named),
        (needed, [name for name, default in named.items() if default is None]),
    ):
        try:
            bound = inspect.signature(now).bind(*names, **dict.fromkeys(keywords))
            if [name for name in names if bound.arguments.get(name) != name]:
                found.append(f"{where}{inspect.signature(now)} has other names or another order than {names}")
        except TypeError as error:
            found.append(f"{where}({', '.join([*names, *keywords])}): {error}")
    return found


@pytest.mark.slow_repeats
@pytest.mark.parametrize("release", RELEASES)
def test_released_names_are_there_and_take_the_same_arguments(request, release):
    found, count = [], 0
    for module, path in public_modules(request.getfixturevalue(release)).items():
        now = importlib.import_module(module)
        for name, node in public(ast.parse(path.read_text()).body).items():
            count += 1
            if hasattr(now, name):
                found += problems(f"{module}.{name}", node, getattr(now, name))
            else:
                found.append(f"{module}.{name} is gone")
    assert count > 100 and not found, "\n".join(found)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("release", RELEASES[1:])
def test_every_module_of_a_later_release_can_be_imported(request, release):
    folder = request.getfixturevalue(release)
    modules = [importlib.import_module(module_name(folder, path)) for path in (folder / "swarm").rglob("*.py")]
    assert len(modules) > 300
