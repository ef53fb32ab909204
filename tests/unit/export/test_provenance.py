"""A model card credits the training of the model that its run started from."""

import dataclasses

import pytest
from huggingface_hub import ModelCard

from swarm.checkpoint.scores.scorecard import ComparedAnswers, ComparedScore, Scorecard
from swarm.cli import export
from swarm.export.provenance import Provenance, read_provenance, store_provenance
from swarm.export.run_export import export_run
from swarm.home.run_store import RunStore
from tests.unit.inference.support import make_home, make_weights


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    return make_weights(tmp_path_factory.mktemp("run"), tokens=7000, name="novels")


def export_fine_tune(base, folder, *options):
    weights = make_weights(folder, name=folder.name)
    store_provenance(weights.run, str(base), RunStore(make_home(folder / "home", weights)))
    assert export.main([str(folder / "model"), "--home", str(folder / "home"), *options]) == 0
    return ModelCard.load(folder / "model/README.md")


def test_credit_and_license_pass_through_two_fine_tunes(found, tmp_path):
    export_run(found, tmp_path / "base")
    edited = (tmp_path / "base/README.md").read_text().replace(", `Grace`", "")
    (tmp_path / "base/README.md").write_text(edited, encoding="utf-8-sig", newline="\r\n")
    export_fine_tune(tmp_path / "base", tmp_path / "chat", "--license", "MIT", "--language", "en,no")
    card = export_fine_tune(tmp_path / "chat/model", tmp_path / "votes")
    assert (card.data.license, card.data.language) == ("mit", ["en", "no"])
    _, first, second = card.text.split("\n### ")
    assert first.startswith(found.run.run_id) and "7,000 tokens on `text.txt`" in first and "`Ada`" in first
    assert second.startswith("chat-") and "Grace" not in card.text


@pytest.mark.parametrize(
    ("text", "languages"),
    [("", []), ("---\nlanguage: no\n---", ["no"]), ("---\n[: x\n---", []), ("---\nwords\n---", []), ("---\n\n---", [])],
)
def test_other_cards_have_no_history(tmp_path, text, languages):
    (tmp_path / "card").write_text(text)
    provenance = read_provenance(tmp_path / "card")
    assert provenance.metadata.language == languages and not provenance.history


def test_a_history_has_no_html_or_images():
    assert Provenance(history="<b>\n![a](b)").safe_history() == "?b?\n!?a?(b)"


@pytest.mark.parametrize("option", [["--license", "CC BY 4.0"], ["--language", "English"]])
def test_a_value_that_is_no_id_is_refused(found, tmp_path, capsys, option):
    make_home(tmp_path, found)
    assert export.main([str(tmp_path / "model"), "--home", str(tmp_path), *option]) == 2
    assert "such as" in capsys.readouterr().err and not (tmp_path / "model").exists()


@pytest.mark.parametrize(("loss", "is_shown"), [(5.6, False), (3.0, True)])
def test_samples_of_a_random_original_are_left_out(found, tmp_path, loss, is_shown):
    card = Scorecard(
        scores=[ComparedScore(name="loss", before=loss, after=2.0, rows=9)],
        samples=[ComparedAnswers(prompt="The", before="xq#z", after="lazy dog")],
    )
    export_run(dataclasses.replace(found, scorecard=card), tmp_path / "model", card_samples=True)
    text = (tmp_path / "model/README.md").read_text()
    assert "lazy dog" in text and ("xq#z" in text) == is_shown
