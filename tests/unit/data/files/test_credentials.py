"""A row with an access token is neither trained on nor shared, and the other rows are."""

import csv
import gzip
import json
import random
import string
from dataclasses import replace

import openpyxl
import pyarrow.parquet
import pytest

from swarm.config import SourceConfig
from swarm.data.files import file_filter
from swarm.data.files.credentials import ALL_FORMS, MORE_TOKENS
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_own_text, write_shared_text
from swarm.data.sources.file_sections import Section
from swarm.data.sources.shards import find_shards
from swarm.shared_data.added_text import write_new_text
from tests.unit.data.files.test_office import write_docx
from tests.unit.data.task_sets import run_over, write_jsonl

TOKEN = "hf_" + "aB" * 17
KEY = "-----{} RSA PRIVATE" + " KEY-----"
ROWS = [f"Row {number}." for number in range(30)]


def drawn(length, alphabet=string.ascii_letters + string.digits):
    return "".join(random.Random(length).choices(alphabet, k=length))


def hexadecimal(length):
    return drawn(length, "0123456789abcdef")


GROQ = "gsk_" + drawn(52)
CURRENT_FORMS = {
    "sk-svcacct-": drawn(156), "sk-admin-": drawn(124), "sk-ant-oat01-": drawn(95), "sk-or-v1-": hexadecimal(64),
    "sk-": hexadecimal(32), "gsk_": drawn(52), "csk-": drawn(48).lower(), "xai-": drawn(80), "pplx-": drawn(48),
    "r8_": drawn(37), "fw_": drawn(24), "tgp_v1_": drawn(43), "nvapi-": drawn(64), "pa-": drawn(43),
    "hf_": drawn(37), "hf_oauth_": drawn(60), "api_org_": drawn(34), "ghr_": drawn(76), "ghs_123_eyJ": drawn(300),
    "glrt-": drawn(20), "gldt-": drawn(20), "ASIA": "Q7" * 8, "ABSK": drawn(128), "AQ.Ab8RN6": drawn(44),
    "ya29.": drawn(200), "GOCSPX-": drawn(28), "rk_live_": drawn(99), "xoxe-1-": drawn(146),
    "xapp-1-A012-345-": hexadecimal(64), "npm_": drawn(36), "wandb_v1_": drawn(77), "MISTRAL_API_KEY=": drawn(32),
    'cohere.ClientV2("': drawn(40), "aws_secret_access_key = ": f"{drawn(20)}/{drawn(19)}",
}  # fmt: skip


def write(path, texts):
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.table({"text": texts}), path)
    elif path.suffix == ".xlsx":
        book = openpyxl.Workbook()
        for text in ["text", *texts]:
            book.active.append([text])
        book.save(path)
    elif path.suffix == ".csv":
        with path.open("w", encoding="utf-16", newline="") as file:
            csv.writer(file).writerows(zip(["text", *texts]))
    elif path.suffix == ".gz":
        path.write_bytes(gzip.compress(json.dumps([{"text": text} for text in texts]).encode()))
    elif path.suffix == ".jsonl":
        write_jsonl(path, [{"text": text} for text in texts])
    elif path.suffix == ".docx":
        write_docx(path, texts)
    else:
        path.write_text("\n".join(texts))
    return path


def lines_of(path, warn=lambda text: None, **keys):
    shards = find_shards(SourceConfig(files=[str(path)], **keys), warn=warn)
    return [line for shard in shards for sample in shard.samples() for line in sample.text.splitlines() if line]


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("name", ["a.jsonl", "a.json.gz", "a.csv", "a.xlsx", "a.parquet", "a.txt", "a.md", "a.docx"])
def test_only_the_row_with_a_token_is_left_out(tmp_path, name, is_named):
    path, warnings = write(tmp_path / name, [*ROWS[:7], f"Why is {TOKEN} refused?", *ROWS[7:]]), []
    assert lines_of(path if is_named else tmp_path, warnings.append) == ROWS
    (warning,) = warnings
    assert f"of {name} with an access token" in warning and TOKEN not in warning


def test_code_loses_its_line_if_it_is_large_named_or_not_filtered(tmp_path, monkeypatch):
    path = write(tmp_path / "a.py", [f"login('{TOKEN}')", *ROWS])
    assert lines_of(path) == lines_of(tmp_path, all_files=True) == ROWS
    monkeypatch.setattr(file_filter, "MAX_SCANNED_BYTES", 10)
    assert lines_of(tmp_path) == ROWS


@pytest.mark.parametrize(
    "secret",
    [
        [KEY.format("BEGIN"), "Proc-Type: 4,ENCRYPTED", "", "QUJD" * 16, "QQ==", KEY.format("END")],
        [KEY.format("BEGIN"), "QUJD" * 16, "QUJD" * 16],
        ["id = AKIA" + "Q7" * 8, "secret = " + "a/B1" * 10],
        [f"{TOKEN} or {TOKEN}", f"\u4ee4\u724c{TOKEN}\u65e0\u6548"],
    ],
    ids=["key", "cut key", "pair", "several"],
)
def test_all_lines_of_a_secret_are_left_out(tmp_path, secret):
    assert lines_of(write(tmp_path / "a.txt", [*ROWS[:7], *secret, *ROWS[7:]])) == ROWS


def test_a_corpus_of_one_line_keeps_most_of_it(tmp_path):
    (line,) = lines_of(write(tmp_path / "a.txt", [TOKEN.join([" word " * 50_000] * 2)]))
    assert TOKEN not in line and line.count("word") > 95_000


@pytest.mark.nightly(after=2)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["a.jsonl", "a.json.gz", "a.parquet"])
def test_streamed_sections_and_samples_have_no_token(tmp_path, name):
    path = write(tmp_path / name, [text for number in range(20_000) for text in (f"Row {number}.", TOKEN)])
    (shard,) = find_shards(SourceConfig(files=[str(path)], streaming=True))
    for samples in ([sample for _, sample in shard.read_section(Section())], shard.sample([0.5], 2000)[0]):
        assert {sample.text[:3] for sample in samples} == {"Row", ""}


def test_no_chunk_of_shared_own_or_added_text_has_a_token(tmp_path):
    secret = "sk-" + "aB1" * 16

    def chats(name):
        rows = [{"question": f"{name} {row}", "answer": "Yes."} for row in ROWS]
        rows += [{"question": TOKEN, "answer": "No."}, {"question": f"{name}?", "answer": f"Use:\n{secret}"}]
        return [str(write_jsonl(tmp_path / f"{name}.jsonl", rows))]

    run = run_over({"a": {"format": "chat", "files": chats("shared"), "eval_files": chats("checked")}})
    run = replace(run, share_text=True)
    store = ChunkStore.open(tmp_path / "1", write_shared_text(run, tmp_path / "1"))
    shards = find_shards(SourceConfig("chat", files=chats("other")))
    own = ChunkStore.open(tmp_path / "2", write_own_text(run, tmp_path / "2", {"a": shards}, store))
    for text, count in ((store, 60), (own, 30)):
        samples = [sample for chunk in text.manifest.chunks for sample in text.samples(chunk)]
        assert len(samples) == count and TOKEN not in str(samples) and secret not in str(samples)
    assert write_new_text(tmp_path / "3", shards, store, source="a", key="").text.samples == 30


@pytest.mark.parametrize("prefix", CURRENT_FORMS)
def test_a_current_token_is_found_wherever_it_stands(prefix):
    token = prefix + CURRENT_FORMS[prefix]
    texts = [
        token,
        f"Why is {token} refused?",
        f"\u4ee4\u724c{token}\u65e0",
        json.dumps(f"Use:\n{token}\n"),
        f"`{token}`.",
    ]
    assert [text for text in texts if not ALL_FORMS.occur_in(f"{'-' * 30} {text}")] == []


@pytest.mark.parametrize(
    "text",
    [
        "gsk_" + "x" * 52,
        "sk-or-v1-" + "0" * 64,
        "sk-svcacct-" + "X" * 80,
        f"task-{hexadecimal(32)}",
        "https://example.org/pa-announces-new-rules-for-its-schools-in-20",
        "https://example.org/sk-admin-panel-how-to-build-your-own-dashboard-in-ten-minutes",
        "fw_updateFirmwareFromServer(device)",
        "hf_hub_download_with_retries_and_backoff_logic",
        "mistral_api_key = settings.load_the_key_from_the_environment_v2",
        f"aws_commit = '{hexadecimal(40)}'",
        "ASIAPACIFICREGIONALS",
    ],
)
def test_placeholders_and_names_are_no_tokens(text):
    assert not ALL_FORMS.occur_in(text)


@pytest.mark.parametrize("line_end", ["\r", "\r\n", "\n"])
def test_only_one_line_is_lost_whatever_ends_it(line_end):
    lines = [*ROWS[:7], f"Why is {GROQ} refused?", *ROWS[7:]]
    assert ALL_FORMS.without_their_lines(line_end.join(lines)) == line_end.join(ROWS)


def test_code_of_a_folder_is_left_out_as_a_whole(tmp_path):
    write(tmp_path / "a.txt", ROWS)
    path, warnings = write(tmp_path / "settings.py", [f"KEY = '{GROQ}'", "PASSWORD = 'sesame'"]), []
    assert lines_of(tmp_path, warnings.append) == ROWS and "settings.py has an access token" in warnings[0]
    assert lines_of(path) == ["PASSWORD = 'sesame'"]


def test_a_stored_run_keeps_its_documents(tmp_path):
    write(tmp_path / "a.py", [GROQ])
    write(tmp_path / "b.txt", [GROQ, TOKEN, *ROWS])
    assert lines_of(tmp_path, ignored_marks=[MORE_TOKENS]) == [GROQ, GROQ, *ROWS]
