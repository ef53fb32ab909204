"""The rules of docs/architecture.md, which are checked by reading every import.

test_state_ownership.py checks that `Averager` and `RoundContext` own their state, and swarm/test_without_features.py
that the core runs without each feature.
"""

import ast
import collections
import configparser
import functools
import graphlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

from swarm.features import run_callbacks
from swarm.home.run_store import RunStore
from swarm.peer.callbacks import PeerCallback

ROOT = Path(__file__).parent.parent
PACKAGE = {path: path.read_text(encoding="utf-8") for path in sorted((ROOT / "swarm").rglob("*.py"))}

# The order within the core. The optimizers stand before the checkpoints, which store their state.
CORE = [
    *["version", "units", "errors", "events", "config"],
    *["host", "home", "codec", "network", "store", "model", "data"],
    *["averaging", "pipeline", "train.optim", "checkpoint", "train", "peer"],
]
FEATURES = ["mailbox", "groups", "shared_data", "private_data", "evaluation"]
# The tools that show a run, and those that start one or use its model.
VIEWS = ["ui", "plan", "observer"]
TOOLS = [*VIEWS, "launch", "inference", "export"]
COMMANDS = ["api", "cli", "__main__"]
# The order inside the packages that have subfolders. Files beside these may import from all of them.
ROOMS = {
    "averaging": ["state", "decisions", "commits", "reduce", "round", "catch_up", "spares", "seats"],
    "data": ["base", "templates", "text", "replies", "examples", "files", "shared", "sources", "stream", "rewards"],
    "network": ["wire", "access", "transport", "nat", "discovery"],
}
# A method reads the records in state/, whose rules in turn ask the method.
SHARED_ROOMS = {"methods": "state", "gate": "state", "context": "commits", "network": "commits"}
ONLY_IN = {
    "hivemind": {"network"},
    "libp2p": {"network"},
    "trio": {"network"},
    "transformers": {"model", "data", "shared_data", "export", "inference", "evaluation", "cli", "api"},
    "datasets": {"data", "evaluation", "cli"},
    "rich": {"ui"},
    "configargparse": {"peer"},
    "shtab": {"cli"},
}


def name_of(path):
    return str(path.relative_to(ROOT))


def part_of(path):
    """swarm/network/network.py -> network, swarm/units.py -> units, swarm/__init__.py -> ''."""
    inside = path.relative_to(ROOT / "swarm").parts
    return inside[0] if len(inside) > 1 else path.stem.removeprefix("__init__")


@functools.cache
def trees():
    """By path. Only here, because each process of the tests imports this file."""
    return {path: ast.parse(text) for path, text in PACKAGE.items()}


def trees_with(pattern):
    """Searching the text is much faster than walking every tree."""
    return {path: tree for path, tree in trees().items() if re.search(pattern, PACKAGE[path])}


def statements_of(node):
    """Like `ast.walk`, but skips expressions, which are most of a tree."""
    yield node
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            yield from statements_of(child)


def imports_of(tree, path):
    """Every absolute module that is imported anywhere in the file, also inside functions."""
    for node in statements_of(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{name_of(path)}: relative import in line {node.lineno}"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@functools.cache
def imports():
    return {path: sorted(set(imports_of(tree, path))) for path, tree in trees().items()}


def part_of_module(module):
    """swarm.train.optim.muon -> train.optim, swarm.train.trainer -> train."""
    words = module.split(".")[1:]
    return longer if (longer := ".".join(words[:2])) in CORE else words[0]


def may_import(part, target):
    """Return whether the design lets one part of the package import another."""
    if target == part or part in ("", "testing"):
        return True
    if part in COMMANDS:
        return target in [*CORE, *TOOLS, *FEATURES, "features", *COMMANDS[: COMMANDS.index(part)]]
    if part == "features":
        return target in [*FEATURES, "peer"]
    if part in FEATURES:
        return target in CORE + TOOLS
    if part in VIEWS:
        return target in CORE + VIEWS[: VIEWS.index(part)]
    if part in TOOLS:
        return target in CORE + TOOLS
    return target in CORE[: CORE.index(part)] or (part == "peer" and target in [*TOOLS, "features"])


def test_every_part_of_the_package_has_its_place():
    parts = {*CORE, *FEATURES, *TOOLS, *COMMANDS, "features", "testing"} - {"train.optim"}
    assert {part_of(path) for path in PACKAGE} - {""} == parts, "change the lists, and docs/architecture.md with them"


@pytest.mark.parametrize(
    ("part", "target"),
    [
        *((part, feature) for part in ("peer", "network", "ui", "launch") for feature in FEATURES),
        ("mailbox", "groups"),
        ("private_data", "cli"),
        ("averaging", "train"),
        ("checkpoint", "train"),
        ("train", "export"),
        ("train", "features"),
        ("cli", "testing"),
    ],
)
def test_the_design_forbids_an_import(part, target):
    assert not may_import(part, target)


def test_imports_follow_the_design():
    """In particular, neither the core nor a tool that it uses imports a feature, and no feature imports another."""
    wrong = []
    for path, modules in imports().items():
        part = part_of(path) and part_of_module(name_of(path).removesuffix(".py").replace("/", "."))
        targets = [module for module in modules if module.startswith("swarm.")]
        wrong += [f"{name_of(path)} imports {one}" for one in targets if not may_import(part, part_of_module(one))]
    assert wrong == []


def test_the_core_names_no_module_of_a_feature_in_a_string():
    """Such a name would be imported by `importlib`, or run with `python -m`."""
    found = trees_with(rf"""["']swarm\.({"|".join(FEATURES)})\b""")
    assert [name_of(path) for path in found if part_of(path) not in [*FEATURES, *COMMANDS]] == []


def test_each_feature_attaches_through_one_callback_that_is_listed():
    listed = imports()[ROOT / "swarm/features.py"]
    assert {module.rpartition(".")[0] for module in listed if part_of_module(module) in FEATURES} == {
        f"swarm.{feature}.callback" for feature in FEATURES
    }
    assert sorted(type(callback).__module__.split(".")[1] for callback in run_callbacks()) == sorted(FEATURES)


def test_a_callback_overrides_only_hooks_and_the_core_calls_each_hook():
    """A misspelled hook would never be called."""
    hooks = {name for name, value in vars(PeerCallback).items() if callable(value) and not name.startswith("_")}
    for callback in run_callbacks():
        public = {name for name, value in vars(type(callback)).items() if callable(value) and name[0] != "_"}
        assert public <= hooks, type(callback)
    core = "".join(text for path, text in PACKAGE.items() if part_of(path) in CORE + TOOLS)
    assert {hook for hook in hooks if f"callback.{hook}(" not in core} == set()


def test_subpackages_import_in_their_order_only():
    def room_of(part, words):
        room = SHARED_ROOMS.get(name := words[0].removesuffix(".py"), name)
        return ROOMS[part].index(room) if room in ROOMS[part] else len(ROOMS[part])

    wrong = []
    for path, modules in imports().items():
        part = part_of(path)
        if part in ROOMS:
            here = room_of(part, path.relative_to(ROOT / "swarm" / part).parts)
            targets = [module for module in modules if module.startswith(f"swarm.{part}.")]
            wrong += [
                f"{name_of(path)} imports {module}" for module in targets if room_of(part, module.split(".")[2:]) > here
            ]
    assert wrong == []


@pytest.mark.parametrize(
    "part, first, later",
    [
        ("peer", "reports.report", "participant"),
        ("home", "run_store", "home"),
        ("data", "sources.block_layout", "sources.shards"),
        ("model", "structure", "support.trial"),
    ],
)
def test_the_modules_of_a_package_have_no_import_cycle(part, first, later):
    graph = {
        name_of(path).removesuffix(".py").replace("/", "."): {*modules, *(one.rpartition(".")[0] for one in modules)}
        for path, modules in imports().items()
        if part_of(path) == part
    }
    graph.pop("swarm.peer.callbacks", None)  # It imports the classes that call its hooks, but only for annotations.
    order = list(graphlib.TopologicalSorter(graph).static_order())
    assert order.index(f"swarm.{part}.{first}") < order.index(f"swarm.{part}.{later}")


def test_one_module_knows_the_layout_of_a_safetensors_header():
    assert [name_of(path) for path in trees_with("data_offsets")] == ["swarm/host/safetensors_header.py"]


def test_methods_use_only_modules_that_do_not_ask_the_method():
    folder = ROOT / "swarm/averaging/methods"
    used = {module for path, modules in imports().items() if path.parent == folder for module in modules}
    names = {module.split(".")[3] for module in used if module.startswith("swarm.averaging.state.")}
    assert "global_state" in names
    assert [name for name in names if "method_of" in PACKAGE[folder.parent / "state" / f"{name}.py"]] == []


def test_only_the_config_and_the_methods_read_the_keys_that_select_a_method():
    """Others ask for the traits in `averaging.method` and `averaging.pace`, which a new method has too."""
    keys = ("mode", "adaptive", "long_run", "whiten", "optimizer")
    readers = {
        name_of(path)
        for path, tree in trees_with(rf"\.({'|'.join(keys)})\b").items()
        if path.parent.name not in ("config", "methods")
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and node.attr in keys
        if ast.unparse(node.value).endswith(("averaging", "train"))
    }
    assert readers == {"swarm/train/optim/long_run_defaults.py"}, "it fills them in for a new run"


def test_the_package_imports_nothing_from_beside_it():
    outside = {"scripts", "peers", "tests"}
    wrong = [name_of(path) for path, modules in imports().items() if outside & {m.split(".")[0] for m in modules}]
    assert wrong == []


@pytest.mark.slow
def test_heavy_libraries_stay_where_they_belong():
    wrong = [
        f"{name_of(path)} imports {module}"
        for path, modules in imports().items()
        for module in modules
        if part_of(path) not in ONLY_IN.get(module.split(".")[0], {part_of(path)})
    ]
    assert wrong == []


def test_averaging_imports_no_transformers_even_indirectly():
    """So that it can average any PyTorch model."""

    def files_of(module):
        """Importing a name runs its module and each package above it, except for the lazy swarm/__init__.py."""
        words = module.split(".")
        stems = [ROOT.joinpath(*words[:length]) for length in range(2, len(words) + 1)]
        return [path for stem in stems for path in (stem.with_suffix(".py"), stem / "__init__.py") if path in PACKAGE]

    chains = {path: name_of(path) for path in PACKAGE if part_of(path) == "averaging"}
    waiting, wrong = list(chains), set()
    for path in waiting:
        for module in imports()[path]:
            if module.split(".")[0] in ("transformers", "peft"):
                wrong.add(chains[path])
            for target in files_of(module):
                if target not in chains:
                    chains[target] = f"{chains[path]} -> {name_of(target)}"
                    waiting.append(target)
    assert ROOT / "swarm/model/specs.py" in chains and wrong == set()


@pytest.mark.slow
def test_the_default_methods_load_without_torch():
    program = "import sys; from swarm.averaging.methods import fine_tune, long_run; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT).returncode == 0


PLAIN_LOOP = """
import sys, torch, swarm
model = torch.nn.Linear(4, 4)
options = {"home": sys.argv[1], "listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": "off"}
with swarm.Optimizer(model, torch.optim.SGD(model.parameters(), 0.1), steps=8, **options) as optimizer:
    optimizer.invite()
    while not optimizer.is_finished:
        model(torch.ones(4)).sum().backward()
        optimizer.step()
print(optimizer.position, sorted({"transformers", "peft", "datasets"} & set(sys.modules)))
"""


@pytest.mark.nightly
def test_a_plain_loop_completes_a_run_without_importing_transformers(tmp_path):
    done = subprocess.run([sys.executable, "-c", PLAIN_LOOP, tmp_path], capture_output=True, text=True, cwd=ROOT)
    assert done.stdout == "8 []\n", done.stderr
    assert "the run is complete" in (tmp_path / "peer.log").read_text()


def test_the_lowest_layer_uses_the_standard_library_and_yaml_only():
    """So that --help and mistakes on the command line do not wait for torch."""
    light = sys.stdlib_module_names | {"yaml", "swarm"}
    for path, modules in imports().items():
        if part_of(path) in CORE[: CORE.index("host")] or path.stem in (
            "hub_answer",
            "installation",
            "pasted",
            "program",
        ):
            assert {module.split(".")[0] for module in modules} <= light, name_of(path)


def names_used_while_loading(node):
    """Bodies and annotations of functions are evaluated later. Dataclasses and pydantic evaluate those of fields."""
    if isinstance(node, ast.Name):
        yield node.id
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        children = [*node.decorator_list, *node.args.defaults, *filter(None, node.args.kw_defaults)]
    else:
        children = [] if isinstance(node, ast.Lambda | ast.TypeAlias) else ast.iter_child_nodes(node)
    for child in children:
        yield from names_used_while_loading(child)


def test_loading_a_module_resolves_none_of_its_lazy_imports():
    def resolved(tree):
        lazy = [alias for node in tree.body if getattr(node, "is_lazy", False) for alias in node.names]
        return {alias.asname or alias.name.split(".")[0] for alias in lazy} & set(names_used_while_loading(tree))

    assert resolved(ast.parse("lazy from a import B, C\nclass D:\n b: B\n def f(self) -> C: C()")) == {"B"}
    assert [(name_of(path), name) for path, tree in trees_with(r"\nlazy ").items() for name in resolved(tree)] == []


def test_code_is_ascii():
    """So that no letter looks like another. Tests may need others, to see what becomes of them."""
    assert [name_of(path) for path, text in PACKAGE.items() if not text.isascii()] == []


def test_every_module_has_a_docstring():
    assert [name_of(path) for path, tree in trees().items() if PACKAGE[path] and not ast.get_docstring(tree)] == []


def test_the_wheel_carries_every_folder_of_the_package():
    """setup.cfg lists them by hand, because `find:` cannot add peers/ under another name."""
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    listed = set(settings["options"]["packages"].split())
    code = {".".join(path.parent.relative_to(ROOT).parts) for path in PACKAGE}
    presets = {path.parent for path in (ROOT / "peers").rglob("*.yaml")} | {ROOT / "peers"}
    carried = {".".join(["swarm", "presets", *folder.relative_to(ROOT / "peers").parts]) for folder in presets}
    assert code | carried == listed
    for package in carried:
        assert settings["options.package_data"][package] == "*.yaml"


def test_every_imported_library_is_declared():
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    extras = settings["options.extras_require"]
    for_users = [extras[name] for name in extras if name not in ("dev", "bench")]
    wanted = settings["options"]["install_requires"] + "".join(for_users)
    declared = {re.split(r"[^\w-]", line)[0].lower().replace("-", "_") for line in wanted.splitlines()}
    imported = {module.split(".")[0] for modules in imports().values() for module in modules}
    others = imported - sys.stdlib_module_names - {"swarm"}
    assert {{"yaml": "pyyaml", "wormhole": "magic_wormhole"}.get(name, name) for name in others} - declared == set()


def test_no_two_modules_answer_the_same_request():
    """An endpoint keeps only the handler that was registered last."""
    modules = collections.defaultdict(set)
    for path, text in PACKAGE.items():
        if part_of(path) != "testing":
            for method in re.findall(r'register_handler\(\s*"(\w+)"', text):
                modules[method].add(name_of(path))
    assert {"notice", "roster_notice", "status"} <= modules.keys()
    assert {method: names for method, names in modules.items() if len(names) > 1} == {}


def stored_names_in(tree):
    """A name that is also a plain word, such as "best", counts only in a path or as a constant."""
    names = {entry.name for entry in RunStore.entries()}
    for parent in ast.walk(tree):
        is_path = isinstance(parent, ast.BinOp) and isinstance(parent.op, ast.Div)
        is_constant = isinstance(parent, ast.Assign) and parent in tree.body
        is_thread_name = isinstance(parent, ast.keyword) and parent.arg == "name"
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and " " not in node.value:
                for name in names.intersection(node.value.split("/")):
                    if is_path or is_constant or not (node.value.isalpha() or is_thread_name):
                        yield name


def test_only_the_store_names_the_files_of_a_run():
    examples = ast.parse('a / "best"; glob(f"{b}/run.json"); FOLDER = "spares"; state == "paused"')
    assert set(stored_names_in(examples)) == {"best", "run.json", "spares"}
    names = "|".join(re.escape(entry.name) for entry in RunStore.entries())
    found = trees_with(rf"""["'/}}]({names})["'/{{]""")
    outside = {path: tree for path, tree in found.items() if path.parent != ROOT / "swarm/home"}
    assert [(name_of(path), name) for path, tree in outside.items() for name in stored_names_in(tree)] == []


def test_simulated_code_has_neither_a_clock_nor_randomness_of_its_own():
    """Otherwise a seed would not fix the outcome of a simulation. Use the loop's time and `RoundContext.chance`."""
    folders = [ROOT / "swarm" / name for name in ("averaging", "testing/faults", "testing/large", "testing/week")]
    leak = re.compile(r"^(?:lazy )?(?:import|from) (?:time|datetime)\b|\brandom\.(?:[a-z]+\(|Random\(\))", re.MULTILINE)
    texts = {path: text for path, text in PACKAGE.items() if any(map(path.is_relative_to, folders))}
    assert [(name_of(path), found) for path, text in texts.items() for found in leak.findall(text)] == []
