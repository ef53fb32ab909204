"""`Averager` and `RoundContext` own their state: other code asks them, or calls their methods, and assigns to neither.

The check follows an owner through annotations, other names, attributes and the parts that it has made, as in
`standby = self._rounds.standby; standby.duty = ...`. It does not follow one through containers or untyped calls.
"""

import ast
import re
import textwrap
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
OWNERS = {"Averager", "RoundContext", "RunView"}
"""A `RunView` may be an `Averager`."""
USUAL_NAMES = {"averager", "context", "run_view"}
"""Such a variable or attribute counts as an owner, unless its file shows that it is something else."""
CHANGING_METHODS = {"append", "extend", "insert", "setdefault", "pop", "popitem", "clear"}
"""These change a list or a dictionary as an assignment to an item would."""


def names_in(annotation):
    return set(re.findall(r"\w+", ast.unparse(annotation))) if annotation is not None else set()


def path_of(node):
    """The text of a name or a chain of attributes. Anything else is a question mark."""
    if isinstance(node, ast.Attribute):
        return f"{path_of(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else "?"


def pairs(target, value):
    """Match the sides of `a, b = c, d`."""
    if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
        return [pair for sides in zip(target.elts, value.elts, strict=False) for pair in pairs(*sides)]
    return [(target, value)]


def bindings(scope):
    """Yield (name or attribute as text, annotation, value) for everything that is given a type or a value."""
    for node in ast.walk(scope):
        if isinstance(node, ast.arg):
            yield node.arg, node.annotation, None
        elif isinstance(node, ast.AnnAssign):
            yield path_of(node.target), node.annotation, node.value
        elif isinstance(node, ast.NamedExpr):
            yield node.target.id, None, node.value
        elif isinstance(node, ast.Assign):
            for target, value in (pair for side in node.targets for pair in pairs(side, node.value)):
                yield path_of(target), None, value


class Scope:
    """Knows which expressions of one class, or of one function outside classes, lead into an owner."""

    def __init__(self, node, attributes):
        self._attributes = attributes
        self._owned = set()
        self._others = set()
        found = [binding for binding in bindings(node) if "?" not in binding[0]]
        for name, annotation, value in found:
            declared = names_in(annotation) or names_in(value.func if isinstance(value, ast.Call) else None)
            if declared & OWNERS:
                self._owned.add(name)
            elif any(word.endswith("Context") for word in declared):  # such as an SSLContext
                self._others.add(name)
        for _ in range(3):  # a name may stand for one that stands for another
            self._others |= {name for name, _, value in found if value and path_of(value) in self._others}
            self._owned |= {name for name, _, value in found if value and self.is_owned(value)}

    def is_owned(self, node):
        if isinstance(node, ast.IfExp):
            return self.is_owned(node.body) or self.is_owned(node.orelse)
        if isinstance(node, ast.BoolOp):
            return any(map(self.is_owned, node.values))
        if isinstance(node, ast.NamedExpr | ast.Subscript):
            return self.is_owned(node.value)
        if isinstance(node, ast.Call):
            return self._makes_owner(node)
        if not isinstance(node, ast.Name | ast.Attribute) or path_of(node) in self._others:
            return False
        if path_of(node) in self._owned:
            return True
        if isinstance(node, ast.Name):
            return node.id.lstrip("_") in USUAL_NAMES
        return node.attr.lstrip("_") in self._attributes or self.is_owned(node.value)

    def _makes_owner(self, call):
        name = path_of(call.func).rpartition(".")[2]
        if name in ("replace", "cast", "vars"):
            return any(map(self.is_owned, call.args))
        return name in USUAL_NAMES or name in OWNERS


def changed_objects(node):
    """The objects whose attributes or items a statement or a call changes."""
    if isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store | ast.Del):
        return [node.value]
    if isinstance(node, ast.Call):
        if isinstance(node.func, ast.Attribute) and node.func.attr in CHANGING_METHODS:
            return [node.func.value]
        for index, part in enumerate((node.func, *node.args)):  # also within `partial`
            if path_of(part) in ("setattr", "delattr", "object.__setattr__"):
                return node.args[index : index + 1]
    return []


def outside_assignments(source, attributes=frozenset(USUAL_NAMES)):
    """The numbers of the lines that change an owner or one of its parts, outside the owner's class."""
    lines = set()
    for top in ast.parse(source).body:
        if isinstance(top, ast.ClassDef) and top.name in OWNERS:
            continue
        changes = [(node.lineno, changed) for node in ast.walk(top) for changed in changed_objects(node)]
        if changes:
            scope = Scope(top, attributes)
            lines |= {line for line, changed in changes if scope.is_owned(changed)}
    return sorted(lines)


def declared_attributes(texts):
    """The names under which these files' classes keep an owner, such as `rounds: Averager`."""
    pattern = rf"^    (?:    self\.)?_?(\w+): (?:{'|'.join(OWNERS)})\b(?: \| None)?(?: = .*)?$"
    return {name for text in texts for name in re.findall(pattern, text, re.MULTILINE)}


def assignments_in(folder):
    """The lines of a folder's own files that change an owner. A name that one of them declares holds for all."""
    texts = {path: path.read_text(encoding="utf-8") for path in sorted(folder.glob("*.py"))}
    declared = declared_attributes(texts.values())
    mentions = "|".join({"averager", "run_view", *OWNERS, *declared})
    for path, text in texts.items():
        if re.search(mentions, text):
            for line in outside_assignments(text, USUAL_NAMES | declared):
                yield f"{path.name}:{line}: {text.splitlines()[line - 1].strip()}"


def all_assignments(package):
    return [line for path in sorted((ROOT / package).rglob("__init__.py")) for line in assignments_in(path.parent)]


@pytest.mark.slow
def test_nothing_in_the_package_assigns_to_an_averager_or_a_round_context():
    assert all_assignments("swarm") == []


@pytest.mark.slow
def test_the_simulators_only_replace_methods_of_their_parts():
    """That is how a liar lies, and how the checker sees what a ledger does. mypy demands a comment for each."""
    replaced_method = r"(?<!averager)(?<!context)\.\w+ = .*# type: ignore\[method-assign"
    found = all_assignments("simulators")
    assert found and [line for line in found if not re.search(replaced_method, line)] == []


def test_a_name_that_another_file_declares_is_followed(tmp_path):
    (tmp_path / "participant.py").write_text("class Participant:\n    rounds: Averager\n")
    (tmp_path / "peer.py").write_text("def finish(participant):\n    participant.rounds.leaving = True\n")
    assert list(assignments_in(tmp_path)) == ["peer.py:2: participant.rounds.leaving = True"]


@pytest.mark.parametrize(
    "statement",
    [
        "averager.leaving = True",
        "self.averager.leaving |= True",
        "self._context.flops, other = 1.0, 2",
        "peer.disk.trusted = peer.averager.context.trusted = ()",
        "averager.last_holders.known = {}",
        "context.rosters[0] = None",
        "context.rosters.clear()",
        "del averager.spares",
        "for context.flops in range(3): pass",
        "rounds = self.averager; rounds.leaving = True",
        "a, b = 1, peer.averager; c = b.standby; c.duty = 'waiting'",
        "self._known = context.amendments; self._known.newest = None",
        "if (one := peer.averager or None): one.leaving = True",
        "self._quiet = replace(context); self._quiet.results = None",
        "made = Averager(); made.leaving = True",
        "self.context().flops = 1.0",
        "typed.flops = 1.0",
        "setattr(averager, 'leaving', True)",
        "partial(setattr, averager, 'leaving')",
        "vars(averager)['leaving'] = True",
    ],
)
def test_assignment_is_found(statement):
    assert outside_assignments(f"def change(self, typed: RoundContext | None):\n    {statement}") == [2]


def test_own_state_and_other_contexts_may_be_assigned():
    source = """
        class Averager:
            def add(self):
                self.context.queue = None
        class Mover:
            def __init__(self, averager: Averager, context: MoverContext):
                self.averager = averager
                self._context = context
                self._context.trainer.stage = None
                self.tokens = averager.swarm_tokens()
                averager.gate.hold(reason)
        def secure():
            context = ssl.SSLContext()
            context.check_hostname = False
    """
    assert outside_assignments(textwrap.dedent(source)) == []
