"""Text, answers and paths that are not English, and folders that may not be read."""

import os
from pathlib import Path

import pytest

from swarm.cli.chat import AnswerPrinter
from swarm.data.files.local_files import LocalFiles
from swarm.data.rewards.answers import BUILTIN_FUNCTIONS
from swarm.errors import ConfigError
from swarm.network.transport.p2pd import socket_folder
from swarm.units import is_peer_name, printable


@pytest.mark.parametrize("text", ["Non\u202f!", "山\u3000川", "\u2067כן\u2069\u200f", "علی\u200cرضا", "👨\u200d🚀"])
def test_ordinary_writing_is_shown_and_control_codes_are_not(text, capsys):
    assert is_peer_name(text) and not is_peer_name(f"{text}\x1b")
    hostile = f"{text}\x1b\x9b\u202e"
    AnswerPrinter().show(hostile)
    assert capsys.readouterr().out == printable(hostile) == str(ConfigError(hostile)) == f"{text}???"


@pytest.mark.parametrize(
    ("reward", "answer", "right", "wrong"),
    [
        (
            "exact",
            "C",
            ["答案：C", "所以答案是C。", "（Ｃ）", "C、香蕉", "C.香蕉", "【C】"],
            ["C、D", "C、梨D、桃", "答案不是C"],
        ),
        ("exact", "C", ["答えはCです。", "정답은 C입니다.", "Ответ: C", "Réponse\u00a0: C", "«C»"], ["Ответ: D"]),
        ("exact", "ג", ["התשובה היא ג", "(ג)", "ג. חיפה", "\u200fג."], ["ג. חיפה ד. עכו"]),
        ("exact", 'ארה"ב', ["ארה״ב"], ["ארהב"]),
        ("exact", "izmir", ["İzmir"], []),
        ("exact", "ガス", ["ｶﾞｽ", "「ガス」"], ["カス"]),
        ("exact", "23", ["２３", "٢٣", "२३।"], ["2³", "٠٢٣"]),
        ("number", "45000", ["4.5万", "共4万5千元", "4만5000", "45\u00a0000", "٤٥٬٠٠٠"], ["4万", "45"]),
        ("number", "1亿2000万", ["120000000", "12,00,00,000"], ["2000"]),
        ("number", "5", ["5千克", "答案是5，因为有2个"], ["5万", "Es sind 2,5 kg"]),
        ("number", "200", ["100，200个"], []),
        ("number", "1234,5", ["1234.5", "Das macht 1.234,50 Euro", "1\u202f234,5"], ["5"]),
        ("regex", "caf\u00e9", ["cafe\u0301"], ["cafe"]),
        ("json", '{"a": "caf\u00e9"}', ['{"a": "cafe\u0301"}'], ['{"a": "cafe"}']),
    ],
)
def test_answers_are_read_in_any_script(reward, answer, right, wrong):
    assert [text for text in right + wrong if BUILTIN_FUNCTIONS[reward](text, answer)] == right


def test_the_path_of_a_socket_is_measured_in_bytes(monkeypatch):
    latin = Path("/" + "a" * 40)
    cyrillic = Path("/" + "я" * 40)
    monkeypatch.setattr("tempfile.gettempdir", lambda: str(cyrillic))
    assert socket_folder(latin) == latin and socket_folder(cyrillic) == Path("/tmp")


@pytest.mark.parametrize("pattern", ["", "**/*.txt", "*/*.txt"])
def test_an_unreadable_folder_is_named(tmp_path, monkeypatch, pattern):
    for name in ("open", "locked", "node_modules"):
        (tmp_path / name).mkdir()
    (tmp_path / "open/a.txt").write_text("a")
    # permissions have no effect on root
    monkeypatch.setattr(os, "access", lambda path, mode: Path(path).name not in ("locked", "node_modules"))
    warnings = []
    assert len(LocalFiles().find([str(tmp_path / pattern)], warn=warnings.append)) == 1
    assert warnings[0].startswith(f"left out {tmp_path}/locked/: permission denied")
    with pytest.raises(ConfigError, match=r"cannot read .*locked"):
        LocalFiles().find([str(tmp_path / "locked")])
