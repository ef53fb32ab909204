"""The recipe's commands in docs/other-jobs.md run with a tiny model, a small hub and a shorter length."""

import json
import re
import shlex

import pyarrow
import pyarrow.parquet
import pytest

from swarm.cli import command_module
from swarm.evaluation.offline.raft_benchmark import TASKS as TASKS_OF_RAFT
from tests.hub_support import small_hub
from tests.manual import shell_commands
from tests.swarm.test_getting_started import WAIT_S, Shell
from tests.unit.data.raft_support import made_up, write_csv
from tests.unit.inference.support import TEXT
from tests.unit.launch.test_model_growth import save_base
from tests.unit.post_training.support import write_rows

CHECK, START, EXPORT, CHAT = shell_commands("other-jobs.md", "## GPT-JT's recipe")
TASKS = [{"inputs": f"Is {number} even?", "targets": "no" if number % 2 else "yes"} for number in range(300)]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * WAIT_S)]


@pytest.fixture
def run_here(folder, monkeypatch, capsys):
    def run(command):
        _, name, *arguments = shlex.split(command)
        assert command_module(name).main(arguments) == 0
        shown, run.errors = capsys.readouterr()
        return " ".join(shown.split())

    monkeypatch.chdir(folder)
    monkeypatch.setenv("HOME", str(folder))
    monkeypatch.setenv("SWARM_HOME", str(folder / "home"))
    return run


def test_check_plans_a_duration_on_the_data_of_the_hub(folder, monkeypatch, run_here):
    tables = {
        "EleutherAI/the_pile_deduplicated/main/data/train-0": [{"text": f"{one} {TEXT * 5}"} for one in range(100)],
        "bigscience/P3/refs@convert@parquet/even/train/0000": TASKS,
        "Muennighoff/natural-instructions/refs@convert@parquet/default/train/0000": [
            row | {"definition": "Answer."} for row in TASKS
        ],
        "Open-Orca/FLAN/main/cot_fsopt_data/0": TASKS,
        "Open-Orca/FLAN/main/cot_zsopt_data/0": TASKS,
    }
    with small_hub(folder, monkeypatch) as hub:
        save_base(folder=hub.folder / "models/EleutherAI/pythia-410m/main")
        for name, rows in tables.items():
            path = hub.folder / "datasets" / f"{name}.parquet"
            path.parent.mkdir(parents=True)
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
        for task in TASKS_OF_RAFT:
            write_csv(hub.add("datasets", "ought/raft") / "data", task, made_up(task)[:5])
        monkeypatch.setenv("HF_ENDPOINT", hub.address)  # another process reads RAFT
        monkeypatch.setenv("HF_HUB_CACHE", str(folder / "cache"))
        shown = run_here(CHECK)
        errors = run_here.errors
    assert "long form" in shown and "phase 1 ul2r for" in shown and "cot 5 %, p3 20 %, ni 20 %, pile 55 %" in shown
    assert all(f"of {name} in phase 2" in shown for name in ("cot", "p3", "ni", "pile"))
    assert "private" in shown and "warning" not in shown + errors


def test_local_files_are_trained_and_scored(folder, run_here, warm_executable):
    save_base(folder="my-model")
    (folder / "books").mkdir()
    for number in range(20):
        (folder / "books" / f"{number}.txt").write_text(f"Book {number}. {TEXT * 30}")
    write_rows(folder / "tasks.jsonl", TASKS)
    task = {
        "Definition": ["Answer."],
        "Instances": [{"input": row["inputs"], "output": [row["targets"]]} for row in TASKS],
    }
    (folder / "natural-instructions/tasks").mkdir(parents=True)
    (folder / "natural-instructions/tasks/task1.json").write_text(json.dumps(task))
    write_csv(folder / "raft", "ade_corpus_v2", made_up("ade_corpus_v2")[:5])

    shell = Shell(folder, warm_executable)
    shown = shell.run(START.replace("5M", "10k") + " --listen /ip4/127.0.0.1/tcp/0 --relay off --mdns off")
    assert "is complete" in shown and re.search(r"commonest label +original +trained\n +ade_corpus_v2", shown)
    is_worse = "The original model is better" in " ".join(shown.split())  # a random model learns to answer with spaces
    run_here(f"{EXPORT} --newest" if is_worse else EXPORT)
    card = (folder / "my-jt/README.md").read_text()
    tokens = {name: int(count.replace(",", "")) for name, count in re.findall(r"\| answers \| (\w+) \| ([\d,]+)", card)}
    shares = {name: count / sum(tokens.values()) for name, count in tokens.items()}
    assert shares == pytest.approx({"pile": 0.1, "ni": 0.45, "p3": 0.45}, abs=0.001)
    assert "text" in json.loads(run_here(f"{CHAT} --json".replace("$'", "'")))
