"""The manual agrees with the code: commands parse, files and links exist, and generated pages are current.

tests/swarm/test_getting_started.py runs the commands of the tutorial."""

import functools
import importlib
import importlib.util
import os
import re
import shlex
from pathlib import Path

import docs_names
import docs_tables
import pytest
import yaml

from swarm.cli import command_module
from swarm.config import run_from_dict
from tests.manual import BLOCK, code_blocks, section

ROOT = Path(__file__).parent.parent
README = ROOT / "README.md"
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("scripts/*/README.md")])
TEXTS = {path: path.read_text() for path in PAGES}
INLINE = re.compile(r"`((?:python -m swarm\.\w+|swarm [a-z]+ -|scripts/)[^`]*)`")
LINK = re.compile(r"\]\(([^)]+)\)")
PLACES = ["", "swarm", "swarm/averaging", "tests", "tests/unit"]
"""folders to which the paths of source files in the manual are relative"""
MOST_WORDS = 32_000
"""The limit for the manual without its reference. A new rule must be worth the words of an old one."""
PARSER_MODULES = {
    "monitor": "swarm.cli.monitor",
    "export": "swarm.cli.export",
    "quickstart": "swarm.cli.demo",
    "local_swarm": "swarm.cli.support.local_swarm",
}
"""programs whose parser is in another module"""


def blocks(kind, pages=PAGES):
    return [text for page in pages for found, text in BLOCK.findall(TEXTS[page]) if found == kind]


def commands():
    in_blocks = [line for text in blocks("sh") for line in text.replace("\\\n", " ").splitlines() if line.strip()]
    in_text = [command for page in TEXTS.values() for command in INLINE.findall(BLOCK.sub("", page))]
    return sorted({*in_blocks, *in_text})


def parser_of(words):
    """(parser, arguments) of a command; None where it has no parser of ours."""
    if words[:2] == ["python", "-m"]:
        name, arguments = words[2], words[3:]
    elif words[0] == "swarm":
        name, arguments = command_module(words[1]).__name__, words[2:]
    elif words[:2] == ["torchrun", "--nproc-per-node"]:
        assert (ROOT / words[3]).is_file(), f"there is no {words[3]}"
        return None
    elif words[:2] == ["python", "scripts/wanlab"]:
        name, arguments = "wanlab.command", words[2:]
    else:
        assert (ROOT / words[0]).exists(), f"there is no {words[0]}"
        assert (ROOT / words[0]).is_dir() or os.access(ROOT / words[0], os.X_OK), f"{words[0]} cannot be executed"
        name, arguments = Path(words[0]).stem, words[1:]
        if name in ("start", "join"):  # these install swarm, and then run its command of the same name
            return parser_of(["swarm", name, *arguments]) if arguments else None
        if not arguments:
            return None
    parser = module_parser(PARSER_MODULES.get(name, name))
    return (parser, arguments) if parser else None


@functools.cache
def module_parser(name):
    module = importlib.import_module(name) if importlib.util.find_spec(name) else None
    return module.make_parser() if hasattr(module, "make_parser") else None


@pytest.mark.parametrize("command", commands())
def test_every_command_parses(command):
    found = parser_of(shlex.split(command, comments=True))
    if found is not None:
        parser, arguments = found
        try:
            parser.parse_args(arguments)
        except SystemExit as end:
            assert end.code == 0, f"{command} is refused"


def test_the_public_names_of_the_manual_exist():
    public = section("python.md", "### Public modules")
    modules = re.findall(r"`(swarm\.\w+)`", public)
    imports = re.findall(r"(?m)^from (swarm[\w.]*) import (\w+)$", "".join(blocks("python")))
    assert len(modules) == 5 and len(imports) >= 3
    for module in [*modules, "swarm.testing.gpu"]:
        importlib.import_module(module)
    for module, name in [*imports, ("swarm.peer", "run"), ("swarm.peer", "main")]:
        assert callable(getattr(importlib.import_module(module), name))


def test_manual_has_commands_to_check():
    assert len(commands()) > 40 and "scripts/quickstart" in commands()


def leads_somewhere(link, page):
    file, _, heading = link.partition("#")
    target = (page.parent / file).resolve() if file else page
    text = target.read_text() if heading and target.is_file() else ""
    titles = re.findall(r"^#+ (.+)$", BLOCK.sub("", text), re.MULTILINE)
    anchors = [re.sub(r"[^a-z0-9_ -]", "", title.lower()).replace(" ", "-") for title in titles]
    return target.exists() and target.is_relative_to(ROOT) and (not heading or heading in anchors)


def test_every_relative_link_leads_somewhere():
    links = [(link, path) for path, text in TEXTS.items() for link in LINK.findall(BLOCK.sub("", text))]
    assert [one for one in links if not one[0].startswith("http") and not leads_somewhere(*one)] == []


def test_every_page_that_the_code_names_exists():
    sources = [*ROOT.glob("swarm/**/*.py"), *ROOT.glob("scripts/**/*.py"), *ROOT.glob("peers/**/*.yaml")]
    sources += [*ROOT.glob("simulators/**/*.py"), *ROOT.glob("examples/**/*.py")]
    named = {link for path in sources for link in re.findall(r"(?<!/)docs/[\w/-]+\.md(?:#[\w-]+)?", path.read_text())}
    assert "docs/hardware.md" in named
    assert {link for link in named if not leads_somewhere(link, README)} == set()


def test_the_index_links_to_every_page():
    index = ROOT / "docs" / "README.md"
    linked = {index.parent / link.partition("#")[0] for link in LINK.findall(TEXTS[index])}
    assert set(ROOT.glob("docs/**/*.md")) - linked == {index}
    assert "docs/README.md" in LINK.findall(TEXTS[README])


def test_the_fine_tune_of_the_readme_is_that_of_the_tutorial():
    """tests/swarm/test_getting_started.py runs those as they are written."""

    def lines(page):
        return {line for kind in ("sh", "bash") for text in blocks(kind, [page]) for line in text.splitlines()}

    example = BLOCK.search(TEXTS[README].partition("## Fine-tune with a friend")[2])[2]
    commands = set(example.splitlines())
    assert commands and commands <= lines(ROOT / "docs" / "getting-started.md")


def test_the_first_screen_of_the_readme_describes_the_system_and_has_two_commands():
    first_screen = "\n".join(TEXTS[README].splitlines()[:24])
    assert all(term in first_screen for term in ("DHT", "pipeline stages", "all-reduce"))
    assert max(map(len, first_screen.splitlines())) <= 80 and "pip install" in first_screen
    [(_, commands)] = BLOCK.findall(first_screen)
    assert shlex.split(commands, comments=True) == ["scripts/quickstart", "scripts/test"]


def test_the_loop_of_the_readme_is_that_of_the_manual():
    [loop] = blocks("python", [README])
    assert loop in code_blocks("python.md", "## Your own loop")[0]


def test_the_api_page_shows_the_example_that_is_tested():
    example = code_blocks("python.md", "## The API")[0]
    assert example == (ROOT / "examples" / "finetune.py").read_text()


def test_the_examples_are_run_configs():
    documents = [yaml.safe_load(text) for text in blocks("yaml")]
    wholes = [document for document in documents if "name" in document]
    assert [document["name"] for document in wholes] == ["letters", "assistant", "tasks-and-text"]
    for document in documents:  # one without a name is a part
        oldest = 9 if "fill_rows" in str(document) else 3
        run = run_from_dict({"format": oldest, **({} if "name" in document else wholes[0]), **document}, origin="docs")
        assert run.run_id.startswith(f"{run.name}-")


def test_every_source_file_that_is_named_exists():
    pages = ROOT.glob("docs/**/*.md")
    named = {name for page in pages for name in re.findall(r"`((?:\w+/)*[a-z_]+\.py)`", TEXTS[page])}
    assert len(named) > 40
    assert {name for name in named if not any((ROOT / place / name).is_file() for place in PLACES)} == set()


@pytest.mark.parametrize("name", docs_tables.PAGES)
def test_a_generated_page_is_current(name):
    assert docs_tables.render(name) == TEXTS[docs_tables.REFERENCE / name], "run scripts/docs_tables.py"


def test_error_messages_that_are_explained_are_ours():
    """Somebody who searches the manual for a message must find it."""
    source = "\n".join(path.read_text() for path in (ROOT / "swarm").rglob("*.py"))
    plain = re.sub(r"\{[^{}]*\}", "...", re.sub(r'"\n\s+f?"', "", source))
    tables = section("running-a-peer.md", "## Troubleshooting") + section("running-a-peer.md", "### Why a peer waits")
    rows, wrong = re.findall(r"(?m)^\| `.*", tables), []
    for row in rows:
        for message in re.findall(r"`([^`]+)`", row.split("|")[1]):
            wrong += [message for part in re.split(r"\.\.\.|: |^for ", message) if part.strip() not in plain]
    assert len(rows) > 30 and wrong == []


def test_the_manual_stays_short():
    assert sum(len(page.read_text().split()) for page in ROOT.glob("docs/*.md")) <= MOST_WORDS


def test_names_are_found_only_in_code():
    page = "Give `--max-disk 5GB` to `swarm follow`, and not --lr.\n```sh\nHF_HOME=x tools/run.py a.b_c\n```\n"
    assert docs_names.names_in([page]) == {
        *("--max-disk", "GB", "swarm follow", "swarm", "follow"),
        *("HF_HOME", "x", "a", "b_c"),
    }
