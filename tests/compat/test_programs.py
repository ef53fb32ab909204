"""Programs that were written for releases 0.6 to 0.8 get the same results."""

import json
import re

import pytest

from swarm.cli import export
from swarm.cli.run import main as swarm_run
from swarm.events import Check, Warning
from swarm.host.saved_run import saved_runs
from swarm.host.store.run_store import RunStore
from swarm.peer.local_swarm import LocalSwarm
from swarm.ui.journal import json_line
from swarm.version import VERSION
from tests.compat.released import ROOT, run_in
from tests.compat.test_commands import RUN_IDS, settings
from tests.compat.test_fifth_release import train_to_the_end
from tests.swarm.support import peers_in_process, write_run
from tests.unit.data.files.test_corpus_layouts import CHATS, CODECS, PARTS, lines, write_names

NEW_MODEL = ["--new-swarm", "--model=new", "--data=novels"]
RECIPE = ["--new-swarm", "--model=ada/base", "--data=novels", "--recipe=gpt-jt"]
READ_IN_STEPS = """
import sys
from swarm.config.data import SourceConfig, source_to_read
from swarm.data.sources.file_sections import Section
from swarm.data.sources.shards import find_shards

source = source_to_read(SourceConfig(files=sys.argv[1:], streaming=True), run_format=7, is_concatenated=False)
for shard in find_shards(source):
    for step, sample in shard.read_section(Section(steps=1000)):
        print(step, sample.name, len(sample.text))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "arguments", "variables"),
    [
        ("sixth_release", ["--new-swarm"], {"SWARM_SIZE": "4", "SWARM_DURATION": "3600", "SWARM_FRIENDS": "3"}),
        ("seventh_release", NEW_MODEL, {"SWARM_SIZE": "4M", "SWARM_DURATION": "3d", "SWARM_FRIENDS": "3"}),
        ("seventh_release", [*NEW_MODEL, "--size=1M"], {"SWARM_SIZE": "4M", "SWARM_NO_COMPILE": "true"}),
        ("eighth_release", [*RECIPE, "--tasks=p3=none"], {"SWARM_DURATION": "3d", "SWARM_WEIGHTS": "bf16"}),
    ],
)
def test_a_launcher_gets_the_same_settings(request, release, arguments, variables):
    [old] = settings(request.getfixturevalue(release), (arguments, variables))
    [new] = settings(ROOT, (arguments, variables))
    assert old and old.items() <= new.items()


@pytest.mark.parametrize("name", ["seventh_release", "eighth_release"])
def test_released_run_files_keep_their_ids(request, name):
    release = request.getfixturevalue(name)
    files = sorted(map(str, release.glob("peers/runs/*.yaml")))
    old = json.loads(run_in(release, "-c", RUN_IDS, *files))
    assert len(old) == 4 and json.loads(run_in(ROOT, "-c", RUN_IDS, *files)) == old


@pytest.mark.slow
def test_a_run_of_format_7_finds_the_same_samples_at_the_same_places(seventh_release, tmp_path):
    for codec, compress in CODECS.items():
        (tmp_path / f"joined.jsonl.{codec}").write_bytes(b"".join(map(compress, PARTS)))
        (tmp_path / f"padded.jsonl.{codec}").write_bytes(bytes(4).join(map(compress, PARTS)))
    (tmp_path / "chats.jsonl").write_text(lines(CHATS))
    (tmp_path / "lists.jsonl").write_text(lines([[{"text": "a"}], [{"text": "b"}]]))
    (tmp_path / "wiki_00").write_text('<doc id="1">\nAn article\n</doc>\n')
    write_names(tmp_path, ["a.train", "a.dev"])
    old = run_in(seventh_release, "-c", READ_IN_STEPS, str(tmp_path))
    assert old.count("\n") > 1000 and run_in(ROOT, "-c", READ_IN_STEPS, str(tmp_path)) == old


@pytest.mark.slow
@pytest.mark.parametrize("command", ["start", "join", "run", "invite", "export", "evaluate", "plan", "monitor"])
def test_commands_keep_the_flags_of_the_last_release(eighth_release, command):
    def flags(folder):
        return set(re.findall(r"(?m)^  (--[a-z-]+)", run_in(folder, "-m", "swarm", command, "--help")))

    assert set() < flags(eighth_release) <= flags(ROOT)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_script_resumes_ends_and_exports_a_preset_of_the_last_release(eighth_release, tmp_path):
    command = ("--new-swarm", "--run", "demo", "--no-validation", "--until-tokens")
    home = train_to_the_end(LocalSwarm(tmp_path, folder=eighth_release), *command, "1")
    [run] = saved_runs(home)
    store = RunStore.of(home, run.run_id)
    tokens = store.progress(run).tokens
    assert run.format == 8 and tokens > 0

    train_to_the_end(LocalSwarm(tmp_path), *command, str(tokens + 1))
    assert saved_runs(home) == [run] and store.progress(run).tokens > tokens
    assert swarm_run(["set", "--total-tokens", str(tokens), "--join-timeout-s", "1", "--home", str(home)]) == 0
    assert export.main([str(tmp_path / "model"), "--home", str(home)]) == 0


@pytest.mark.slow
def test_a_run_that_just_fitted_its_memory_limit_resumes_with_the_whole_model(tmp_path):
    options = {"new_swarm": True, "run": str(write_run(tmp_path, format=7)), "no_validation": True}
    with peers_in_process() as make:
        peer = make(tmp_path / "home", **options)
        peer.join()
    store = peer.participant.entry.store
    assert store.fitted_version.read_text() == VERSION
    store.fitted_version.delete()
    earlier_plan = "the whole model: it fits\nmain memory  99 MB  of 100 MB"
    store.events.write(json_line(Check("memory", earlier_plan, 0.0)))

    with peers_in_process() as make:
        peer = make(tmp_path / "home", max_memory=100_000_000, **options)
        peer.join()
    assert peer.participant.plan.fragment_span == (0, 2) and not store.fitted_version.exists()
    assert any("exceeds its memory limit" in event.text for event in peer.events if isinstance(event, Warning))


@pytest.mark.slow
def test_the_benchmark_of_one_process_notices_a_missing_compiler(tmp_path):
    program = "import sys; sys.path.append('scripts'); from benches.worth.corpus import *; print(can_compile())"
    variables = {"CXX": "no-compiler", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    # torch reads CXX when it is imported, and an option such as -u selects a new interpreter.
    assert run_in(ROOT, "-u", "-c", program, **variables) == "False\n"
