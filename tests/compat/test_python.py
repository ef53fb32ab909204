"""What scripts import from the released program's public modules is there, and takes the arguments that it took."""

import ast
import importlib
import inspect

import pytest

PUBLIC_MODULES = ("config", "peer", "observer", "errors", "events")


def public(nodes):
    """Name -> where it is defined, or None for what is imported to be passed on (`import X as X`)."""
    found = {}
    for node in nodes:
        if isinstance(node, (ast.ClassDef, ast.FunctionDef)):
            found[node.name] = node
        elif isinstance(node, (ast.Assign, ast.AnnAssign)):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            found |= {target.id: node for target in targets if isinstance(target, ast.Name)}
        elif isinstance(node, ast.ImportFrom):
            found |= {alias.name: None for alias in node.names if alias.name == alias.asname}
    return {name: node for name, node in found.items() if not name.startswith("_")}


def problems(where, node, now):
    """What of `node`, a definition in the released source, cannot be used with `now`, the object of that name."""
    if isinstance(node, ast.FunctionDef) and callable(now):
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
        member.target.id for member in node.body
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
    needed = positional[:len(positional) - len(arguments.defaults)]
    named = dict(zip([argument.arg for argument in arguments.kwonlyargs], arguments.kw_defaults, strict=True))
    found = []
    for names, keywords in (
        (positional, named), (needed, [name for name, default in named.items() if default is None])
    ):
        try:
            bound = inspect.signature(now).bind(*names, **dict.fromkeys(keywords))
            if [name for name in names if bound.arguments.get(name) != name]:
                found.append(f"{where}{inspect.signature(now)} has other names or another order than {names}")
        except TypeError as error:
            found.append(f"{where}({', '.join([*names, *keywords])}): {error}")
    return found


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_released_names_are_there_and_take_the_same_arguments(released, module):
    names = public(ast.parse((released / "swarm" / f"{module}.py").read_text()).body)
    now = importlib.import_module(f"swarm.{module}")
    found = []
    for name, node in names.items():
        if hasattr(now, name):
            found += problems(name, node, getattr(now, name))
        else:
            found.append(f"{name} is gone")
    assert names and not found, f"swarm.{module}: " + "; ".join(found)


def test_every_module_of_the_second_release_can_be_imported(second_release):
    paths = [path.relative_to(second_release).with_suffix("") for path in (second_release / "swarm").rglob("*.py")]
    modules = [importlib.import_module(".".join(path.parts).removesuffix(".__init__")) for path in paths]
    assert len(modules) > 300
